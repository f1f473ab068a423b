package httpapi

import (
	"net/http"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// An error may quote any name, so each needs a limit.
func TestLimits_NamesAreBounded(t *testing.T) {
	for _, route := range newRig(t).s.Routes {
		for _, f := range route.Body {
			isName := (f.Kind == rest.KindString || f.Kind == rest.KindPair) && f.Doc != "" && f.Name != "text"
			isBounded := f.MaxBytes > 0 || f.MaxChars > 0 || f.Words != nil || f.Pattern != nil
			if isName && !isBounded && route.Path != "/query" { // That route shortens what it quotes.
				t.Errorf("%s: the field %s has no limit", route.Path, f.Name)
			}
		}
	}
}

func TestLimits_OddBodiesAreRefusedBriefly(t *testing.T) {
	r := newRig(t)
	for body, status := range map[string]int{
		pinBody(strings.Repeat("a", 1<<20), "", 1):                             http.StatusUnprocessableEntity,
		`{` + strings.Repeat(`"\u0061":1,`, 100_000) + pinBody("a", "", 1)[1:]: http.StatusBadRequest,
	} {
		if w := r.post("/pin", body); w.Code != status || w.Body.Len() > 1000 {
			t.Errorf("got %d and %d bytes, want %d and a short error", w.Code, w.Body.Len(), status)
		}
	}
}
