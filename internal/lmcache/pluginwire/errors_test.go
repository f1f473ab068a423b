package pluginwire

import "testing"

func TestIsIncompatible(t *testing.T) {
	const refused = "the destination stored nothing: "
	for text, want := range map[string]bool{
		refused + "it cannot use the chunks, because its ranks divide the weights differently": true,
		refused + "the transfer failed: NIXL_ERR_REMOTE_DISCONNECT":                            false,
		refused + "its CPU cache is disabled":                                                  false,
		refused + "its cache is being reset":                                                   false,
		refused + "no room in its CPU cache for 2 chunks, only for 0":                          false,
		"the destination 10.0.0.6:8200 does not respond; nothing was transferred":              false,
	} {
		if got := IsIncompatible(text); got != want {
			t.Errorf("IsIncompatible(%q) = %t, want %t", text, got, want)
		}
	}
}
