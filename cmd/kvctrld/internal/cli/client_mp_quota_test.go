package cli

import "testing"

func TestParseQuota_DefaultsToGiB(t *testing.T) {
	for text, want := range map[string]float64{
		"100": 100, "0.5": 0.5, "500GiB": 500, "2 TiB": 2048, "512Mi": 0.5, "1PiB": 1 << 20, "500GB": 500e9 / (1 << 30),
	} {
		if got, ok := parseQuota(text); !ok || got != want {
			t.Errorf("parseQuota(%q): got %v, %t; want %v", text, got, ok, want)
		}
	}
	for _, text := range []string{"GiB", "-1GiB", "5 apples", "0x10"} {
		if got, ok := parseQuota(text); ok {
			t.Errorf("parseQuota(%q): got %v, want an error", text, got)
		}
	}
}
