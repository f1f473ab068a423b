package relay

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"
)

func TestEvents_FlowWhileTheDiskIsFull(t *testing.T) {
	withSecuredCluster(t, "k", func(t *testing.T, c *securedCluster, r *Relay) {
		go r.deliverLoop(t.Context(), nil)
		r.spool.diskReserve = fullDisk
		c.accept("k")
		wantStatus(t, r, 200, "POST /events", "k", eventBody(1))
		c.wantAllUpTo(t, 1) // The response has waited for the commit.

		c.accept()
		began := time.Now()
		for seq := 2; seq <= 5; seq++ {
			wantStatus(t, r, 200, "POST /events", "k", eventBody(seq))
		}
		if took := time.Since(began); took != commitWait {
			t.Errorf("the outage delayed the server by %s, want %s", took, commitWait)
		}
		c.accept("k")
		time.Sleep(2 * maxBackoff)
		c.wantAllUpTo(t, 5)
		wantEmpty(t, r.spool)
	})
}

func TestEvents_OversizedBodyIsRefusedUnread(t *testing.T) {
	withSecuredCluster(t, "", func(t *testing.T, _ *securedCluster, r *Relay) {
		var read countingReader
		req, w := httptest.NewRequest(http.MethodPost, "/events", &read), httptest.NewRecorder()
		req.ContentLength = maxEventsBytes + 1
		r.handleEvents(w, req)
		if w.Code != http.StatusRequestEntityTooLarge || read != 0 {
			t.Errorf("got status %d after %d bytes, want 413 at once", w.Code, read)
		}
		wantEmpty(t, r.spool)
	})
}

func TestEvents_CompressedBodyIsRefusedByName(t *testing.T) {
	withSecuredCluster(t, "", func(t *testing.T, _ *securedCluster, r *Relay) {
		for coding, want := range map[string]int{"gzip": 415, "": 400} {
			req := httptest.NewRequest(http.MethodPost, "/events", strings.NewReader("\x1f\x8b\x08\x00"))
			req.Header.Set("Content-Encoding", coding)
			w := httptest.NewRecorder()
			r.handleEvents(w, req)
			if w.Code != want || !strings.Contains(w.Body.String(), "gzip") {
				t.Errorf("Content-Encoding %q: got %d %s, want %d and the format's name", coding, w.Code, w.Body, want)
			}
		}
		wantEmpty(t, r.spool)
	})
}
