package verify

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/kvctrl/kvctrl/internal/encoding/pluginwire"
)

func TestMove_CopiesFromEachEngineToTheNext(t *testing.T) {
	cluster := newFakeCluster(&fakeEngine{}, &fakeEngine{}, &fakeEngine{model: "qwen"}, &fakeEngine{},
		&fakeEngine{model: "qwen"})
	for i, r := range cluster.verify(t, Options{}) {
		expect(t, r, Passed, fmt.Sprintf("move passed: the output is the same after a copy from %c", "daebc"[i]))
		// These are the figures of the manual.
		if e := cluster.engines[i]; e.requests != 57 || len(e.stored) != 34 || e.wasOverlapped.Load() {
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
		{&fakeEngine{}, true, Passed, "--no-move"},
		{&fakeEngine{mp: true}, false, Passed, "it is checked only between in-process engines"},
		{&fakeEngine{noP2P: true}, false, Passed, "the engine has no P2P"},
		{&fakeEngine{diskOnly: true}, false, Passed, "the engine has no CPU cache"},
		{&fakeEngine{unmodified: true}, false, Passed, "without the engine plugin"},
		{&fakeEngine{model: "qwen"}, false, Passed, "it needs a second engine"},
		{&fakeEngine{name: "same-path"}, false, Passed, "it needs a second engine"},
		{&fakeEngine{damage: always(1)}, false, Failed, "the other checks must pass first"},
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
		{&fakeEngine{damagesCopies: true}, nil, Failed, "the output is wrong after a copy from a"},
		{&fakeEngine{}, &ClusterError{Status: 504, Code: "unreachable"}, Failed, "p2p_lookup_ports"},
		{&fakeEngine{}, &ClusterError{502, "worker_error", "transfer failed"}, Failed, "transfer failed See the logs"},
		{&fakeEngine{}, &ClusterError{Status: 403}, Inconclusive, "the role operate"},
		{&fakeEngine{}, &ClusterError{Status: 429}, Inconclusive, "run the command again"},
	} {
		cluster := newFakeCluster(&fakeEngine{}, tt.engine)
		cluster.copyErr = func(_, destination string) error { return map[string]error{"b": tt.copyErr}[destination] }
		reports := cluster.verify(t, Options{})
		expect(t, reports[0], Passed, "move passed")
		expect(t, reports[1], tt.want, "hit passed", "move "+string(tt.want), tt.text)
	}
}

func TestMove_IsSkippedBetweenIncompatibleEngines(t *testing.T) {
	const reason = "the destination stored nothing: it " + pluginwire.PhraseIncompatible + ", because of its weights"
	for _, code := range []string{"worker_error", "partial"} {
		cluster := newFakeCluster(&fakeEngine{}, &fakeEngine{})
		cluster.copyErr = func(string, string) error { return &ClusterError{502, code, reason} }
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
				return map[int]error{1: &ClusterError{Status: http.StatusTooManyRequests}}[attempts%2]
			}
		},
		"evictions": func(c *fakeCluster) func(string, string) error {
			return func(string, string) error {
				// b loses its own prompts before they are copied, and a the second half of its own.
				if e := map[int32]*fakeEngine{0: c.named("b"), 4: c.named("a")}[c.copies.Load()]; e != nil {
					e.mu.Lock()
					defer e.mu.Unlock()
					clear(e.stored)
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
