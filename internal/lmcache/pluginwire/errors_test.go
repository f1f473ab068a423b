package pluginwire

import "testing"

func TestIsIncompatible(t *testing.T) {
	const refused, outdated = "the destination stored nothing: ", " has no engine plugin, or one older than 0.13.0, "
	for text, want := range map[string]bool{
		refused + "it cannot use the chunks, because its ranks divide the weights differently": true,

		// These are the errors of version 0.13.
		refused + "it runs qwen with torch.bfloat16, and the source llama with torch.bfloat16": true,
		refused + "it runs the same model path with other weights or settings than the source": true,
		refused + "its chunks have the shape 2x2x256x2x32, and the source's 2x2x512x2x32":      true,
		refused + "it computes other keys for the same tokens":                                 true,
		refused + "the source" + outdated + "so its chunks could give wrong answers":           true,
		"the destination 10.0.0.6:8200" + outdated + "so it could not use the chunks":          true,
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
