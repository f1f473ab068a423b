package replica

import (
	"net/http/httptest"
	"testing"
)

func TestWithValidTimeout(t *testing.T) {
	for query, want := range map[string]string{
		"min_index=7":              "min_index=7",
		"min_index=7&timeout=1.5":  "min_index=7&timeout=1.5s",
		"min_index=7&timeout=1h":   "min_index=7&timeout=10m0s",
		"min_index=7&timeout=900":  "min_index=7&timeout=10m0s",
		"min_index=7&timeout=-1":   "min_index=7",
		"min_index=7&timeout=soon": "min_index=7",
	} {
		r := httptest.NewRequest("GET", "/admin/backup?"+query, nil)
		if got := withValidTimeout(r).URL.RawQuery; got != want {
			t.Errorf("%s: got %s, want %s", query, got, want)
		}
	}
}
