package leaderrpc

import (
	"errors"
	"maps"
	"net/http/httptest"
	"strings"
	"testing"
)

func newConcatenatingBuffer() *Buffer[int, string] {
	return &Buffer[int, string]{Merge: func(older, newer string) string { return older + newer }}
}

func TestBuffer_RequeuedUpdatesAreOlderThanNewOnes(t *testing.T) {
	b := newConcatenatingBuffer()
	b.Add(1, "a")
	b.Add(1, "b")
	b.Add(2, "x")
	taken := b.Take()
	b.Add(1, "c")
	b.Requeue(taken)
	if got, want := b.Take(), (map[int]string{1: "abc", 2: "x"}); !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
	if got := b.Take(); len(got) != 0 {
		t.Errorf("second Take: got %v, want no updates", got)
	}
}

func TestBuffer_FullBufferDropsOnlyNewKeys(t *testing.T) {
	b := newConcatenatingBuffer()
	for key := range MaxKeys {
		if !b.Add(key, "") {
			t.Fatalf("got a full buffer with %d keys, want room for %d", key, MaxKeys)
		}
	}
	b.Requeue(map[int]string{MaxKeys: "late"})
	if b.Add(MaxKeys, "") {
		t.Error("Add of a new key: got true, want false")
	}
	if !b.Add(0, "") {
		t.Error("Add of an existing key: got false, want true")
	}
	if got := len(b.Take()); got != MaxKeys {
		t.Errorf("got %d keys, want %d", got, MaxKeys)
	}
}

func TestHandler_ServesOnlyValidRequestsOnTheLeader(t *testing.T) {
	serve := func(request []byte) ([]byte, error) {
		if len(request) == 0 {
			return nil, errors.New("empty")
		}
		return append(request, '!'), nil
	}
	for _, tt := range []struct {
		isLeader   bool
		request    string
		wantStatus int
		wantBody   string
	}{
		{isLeader: true, request: "get", wantStatus: 200, wantBody: "get!"},
		{isLeader: true, request: "", wantStatus: 400, wantBody: `{"code":"invalid","detail":"empty"}`},
		{isLeader: true, request: "too long", wantStatus: 413, wantBody: `"code":"body_too_large"`},
		{isLeader: false, request: "get", wantStatus: 421, wantBody: `"code":"not_leader"`},
	} {
		w := httptest.NewRecorder()
		handler := Handler(func() bool { return tt.isLeader }, 3, serve)
		handler.ServeHTTP(w, httptest.NewRequest("POST", "/", strings.NewReader(tt.request)))
		if w.Code != tt.wantStatus || !strings.Contains(w.Body.String(), tt.wantBody) {
			t.Errorf("request %q: got %d %s, want %d %s", tt.request, w.Code, w.Body, tt.wantStatus, tt.wantBody)
		}
	}
}
