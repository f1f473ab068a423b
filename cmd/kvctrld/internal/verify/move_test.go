package verify

import (
	"net/http"
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
)

// What the checks cost a healthy engine. These are the figures of the manual.
const (
	hitRequests  = 25               // for the index and hit checks
	ownRequests  = hitRequests + 48 // with the partial and whole checks
	moveRequests = ownRequests + 8  // with the move check
	peerRequests = moveRequests + 24

	moveChunks = 50 // stored after the move check
	peerChunks = moveChunks + 32
)

func TestMove_CopiesFromEachEngineToTheNext(t *testing.T) {
	cluster := newFakeCluster(&fakeEngine{}, &fakeEngine{}, &fakeEngine{model: "qwen"}, &fakeEngine{},
		&fakeEngine{model: "qwen"})
	sources := []string{"d", "a", "e", "b", "c"} // The engines with the same model form a ring.
	for i, r := range cluster.verify(t, Options{}) {
		expect(t, r, Passed, "move passed: the output is the same after a copy from "+sources[i])
		e := cluster.engines[i]
		if e.requests != moveRequests || len(e.stored) != moveChunks || e.wasOverlapped.Load() {
			t.Errorf("%s got %d requests, holds %d chunks, and had several at once: %t",
				e.id, e.requests, len(e.stored), e.wasOverlapped.Load())
		}
	}
}

func TestMove_IsSkipped(t *testing.T) {
	for _, tt := range []struct {
		engine *fakeEngine
		noMove bool
		want   Result
		reason string
	}{
		{engine: &fakeEngine{}, noMove: true, want: Passed, reason: "--no-move"},
		{engine: &fakeEngine{mp: true}, want: Passed, reason: "it is checked only between in-process engines"},
		{engine: &fakeEngine{noP2P: true}, want: Passed, reason: "the engine has no P2P"},
		{engine: &fakeEngine{diskOnly: true}, want: Passed, reason: "the engine has no CPU cache"},
		{engine: &fakeEngine{unmodified: true}, want: Passed, reason: "without the engine plugin"},
		{engine: &fakeEngine{model: "qwen"}, want: Passed, reason: "it needs a second engine"},
		{engine: &fakeEngine{name: "same-path"}, want: Passed, reason: "it needs a second engine"},
		{engine: &fakeEngine{damage: always(1)}, want: Failed, reason: "the other checks must pass first"},
	} {
		cluster := newFakeCluster(tt.engine, &fakeEngine{})
		reports := cluster.verify(t, Options{NoMove: tt.noMove})
		expect(t, reports[0], tt.want, "move skipped: "+tt.reason)
		expect(t, reports[1], Passed, "move skipped")
		if cluster.copies.Load() > 0 {
			t.Errorf("%s: prompts were copied", tt.reason)
		}
	}
}

func TestMove_SkipsSecondURLOfAnEngine(t *testing.T) {
	cluster := newFakeCluster(&fakeEngine{})
	reports := cluster.verify(t, Options{URLs: []string{serve(t, cluster.engines[0]), serve(t, cluster.engines[0])}})
	expect(t, reports[1], Passed, "the same engine")
}

func TestMove_BlamesTheDestination(t *testing.T) {
	for _, tt := range []struct {
		engine  *fakeEngine
		copyErr error
		want    Result
		text    string
	}{
		{engine: &fakeEngine{damagesCopies: true}, want: Failed, text: "the output is wrong after a copy from a"},
		{
			engine:  &fakeEngine{},
			copyErr: &ClusterError{Status: 504, Code: "unreachable"},
			want:    Failed,
			text:    "p2p_lookup_ports",
		},
		{
			engine:  &fakeEngine{},
			copyErr: &ClusterError{Status: 502, Code: "worker_error", Detail: "transfer failed"},
			want:    Failed,
			text:    "transfer failed See the logs",
		},
		{engine: &fakeEngine{}, copyErr: &ClusterError{Status: 403}, want: Inconclusive, text: "the role operate"},
		{engine: &fakeEngine{}, copyErr: &ClusterError{Status: 429}, want: Inconclusive, text: "run the command again"},
	} {
		cluster := newFakeCluster(&fakeEngine{}, tt.engine)
		cluster.copyErr = func(_, destination string) error {
			if destination == "b" {
				return tt.copyErr
			}
			return nil
		}
		reports := cluster.verify(t, Options{})
		expect(t, reports[0], Passed, "move passed")
		expect(t, reports[1], tt.want, "hit passed", "move "+string(tt.want), tt.text)
	}
}

func TestMove_IsSkippedBetweenIncompatibleEngines(t *testing.T) {
	const reason = "the destination stored nothing: it " + pluginwire.PhraseIncompatible + ", because of its weights"
	for _, code := range []string{"worker_error", "partial"} {
		cluster := newFakeCluster(&fakeEngine{}, &fakeEngine{})
		cluster.copyErr = func(string, string) error { return &ClusterError{Status: 502, Code: code, Detail: reason} }
		for _, r := range cluster.verify(t, Options{}) {
			expect(t, r, Passed, "move skipped: cannot copy from", reason)
		}
	}
}

func TestMove_SurvivesOrdinaryEvents(t *testing.T) {
	for name, newCopyErr := range map[string]func(*fakeCluster) func(source, destination string) error{
		"rate limit": func(*fakeCluster) func(string, string) error {
			attempts := 0
			return func(string, string) error {
				attempts++
				if attempts%2 == 1 { // Each copy succeeds at its second attempt.
					return &ClusterError{Status: http.StatusTooManyRequests}
				}
				return nil
			}
		},
		"evictions": func(c *fakeCluster) func(string, string) error {
			evictAll := func(e *fakeEngine) {
				e.mu.Lock()
				defer e.mu.Unlock()
				clear(e.stored)
			}
			return func(string, string) error {
				switch c.copies.Load() {
				case 0: // b loses its own prompts before they are copied.
					evictAll(c.named("b"))
				case 4: // a loses its prompts when half of them have been copied.
					evictAll(c.named("a"))
				}
				return nil
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			cluster := newFakeCluster(&fakeEngine{}, &fakeEngine{})
			cluster.copyErr = newCopyErr(cluster)
			for _, r := range cluster.verify(t, Options{}) {
				expect(t, r, Passed, "move passed")
			}
		})
	}
}
