package registry

import "testing"

// TestRaiseLevel_NeverLowers tests that the format level only increases.
func TestRaiseLevel_NeverLowers(t *testing.T) {
	r := New(Options{})
	for _, tt := range []struct{ raise, want int }{{Level1, Level1}, {Level2, Level2}, {Level1, Level2}} {
		r.RaiseLevel(tt.raise)
		if got := r.Level(); got != tt.want {
			t.Errorf("got level %d after raising it to %d, want %d", got, tt.raise, tt.want)
		}
	}
}
