package leaderrpc

import (
	"fmt"
	"maps"
	"net/http/httptest"
	"strings"
	"testing"
)

// Notes that are put back are older than those that came meanwhile, and nobody can fill the memory.
func TestNotes(t *testing.T) {
	n := Notes[int, string]{Both: func(old, next string) string { return old + next }}
	for _, w := range []string{"a", "b"} {
		n.Note(1, w)
	}
	n.Note(2, "x")
	taken := n.Take()
	n.Note(1, "c")
	n.PutBack(taken)
	if got := n.Take(); !maps.Equal(got, map[int]string{1: "abc", 2: "x"}) {
		t.Errorf("got %v", got)
	}
	if len(n.Take()) != 0 {
		t.Error("they were taken twice")
	}
	for i := range Most {
		if !n.Note(i, "") {
			t.Fatalf("no room for the %dth", i)
		}
	}
	n.PutBack(map[int]string{Most: "late"})
	if n.Note(Most, "") || !n.Note(0, "") || len(n.Take()) != Most {
		t.Error("there is no limit, or one for those that are known")
	}
}

func TestAtLeader(t *testing.T) {
	for _, c := range []struct {
		leads  bool
		body   string
		status int
		answer string
	}{
		{true, "ask", 200, "ask!"},
		{true, "", 400, `{"code":"invalid","detail":"nothing"}`},
		{true, "too long", 413, `"code":"body_too_large"`},
		{false, "ask", 421, `"code":"not_leader"`},
	} {
		w := httptest.NewRecorder()
		AtLeader(func() bool { return c.leads }, 3, func(body []byte) ([]byte, error) {
			if len(body) == 0 {
				return nil, fmt.Errorf("nothing")
			}
			return append(body, '!'), nil
		}).ServeHTTP(w, httptest.NewRequest("POST", "/", strings.NewReader(c.body)))
		if w.Code != c.status || !strings.Contains(w.Body.String(), c.answer) {
			t.Errorf("%q: %d %s", c.body, w.Code, w.Body)
		}
	}
}
