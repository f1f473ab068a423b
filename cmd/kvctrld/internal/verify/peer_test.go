package verify

import (
	"context"
	"fmt"
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
)

// Only the peer check reads. In particular, every reference and every cold run of the other checks is computed.
func TestPeer_EachEngineReadsFromThePrevious(t *testing.T) {
	cluster := newFakeCluster(&fakeEngine{readsPeers: true}, &fakeEngine{readsPeers: true},
		&fakeEngine{readsPeers: true})
	sources := []string{"c", "a", "b"}
	for i, r := range cluster.verify(t, Options{}) {
		expect(t, r, Passed, "hit passed", "partial passed", "move passed",
			fmt.Sprintf("peer passed: the output is the same after a read from %s (distance 0.00); first", sources[i]))
		if check := r.Checks[5]; check.LoadedSeconds <= 0 || check.ComputedSeconds <= 0 {
			t.Errorf("the check lacks a time: %+v", check)
		}
		e := cluster.engines[i]
		if e.peerReads != 8 || e.requests != peerRequests || len(e.stored) != peerChunks || e.wasOverlapped.Load() {
			t.Errorf("%s made %d reads, got %d requests, holds %d chunks, and had several at once: %t",
				e.id, e.peerReads, e.requests, len(e.stored), e.wasOverlapped.Load())
		}
	}
}

func TestPeer_IsSkipped(t *testing.T) {
	for _, tt := range []struct {
		engine *fakeEngine
		want   Result
		reason string
	}{
		{&fakeEngine{}, Passed, "the plugin's reads from peers are off"},
		{&fakeEngine{unmodified: true}, Passed, "the plugin's reads from peers are off"},
		{&fakeEngine{mp: true}, Passed, "it is checked only between in-process engines"},
		{&fakeEngine{readsPeers: true, diskOnly: true}, Passed, "the engine has no CPU cache"},
		{&fakeEngine{readsPeers: true, model: "qwen"}, Passed, "it needs a second engine that has passed, with reads"},
		{&fakeEngine{readsPeers: true, damage: always(1)}, Failed, "the other checks must pass first"},
	} {
		cluster := newFakeCluster(tt.engine, &fakeEngine{readsPeers: true})
		reports := cluster.verify(t, Options{NoMove: true})
		expect(t, reports[0], tt.want, "peer skipped: "+tt.reason)
		expect(t, reports[1], Passed, "peer skipped: it needs a second engine")
		if got := cluster.engines[1].requests; got != ownRequests {
			t.Errorf("%s: the other engine got %d requests, want the %d of its own checks", tt.reason, got, ownRequests)
		}
	}
}

func TestPeer_IsSkippedBetweenIncompatibleEngines(t *testing.T) {
	cluster := newFakeCluster(&fakeEngine{readsPeers: true, cannotRead: true},
		&fakeEngine{readsPeers: true, cannotRead: true})
	cluster.copyErr = func(string, string) error {
		return &ClusterError{Status: 502, Code: "worker_error", Detail: "it " + pluginwire.PhraseIncompatible}
	}
	for _, r := range cluster.verify(t, Options{}) {
		expect(t, r, Passed, "peer skipped", "has other weights or settings")
	}
}

// Reads need no command, so the check also works with a token that may not move prompts.
func TestPeer_DoesNotNeedMoves(t *testing.T) {
	for noMove, want := range map[bool]Result{true: Passed, false: Inconclusive} {
		cluster := newFakeCluster(&fakeEngine{readsPeers: true}, &fakeEngine{readsPeers: true})
		cluster.copyErr = func(string, string) error { return &ClusterError{Status: 403} }
		for _, r := range cluster.verify(t, Options{NoMove: noMove}) {
			expect(t, r, want, "peer passed")
		}
	}
}

func TestPeer_BlamesTheReader(t *testing.T) {
	for _, tt := range []struct {
		reader *fakeEngine
		want   Result
		text   string
	}{
		{&fakeEngine{damagesReads: true}, Failed, "the output is wrong after a read from a"},
		{&fakeEngine{cannotRead: true}, Inconclusive, "served 0 of 8 repeated prompts This engine's log says why"},
		{&fakeEngine{cannotRead: true, hasRemoteStore: true}, Inconclusive, "read only 0 of the 8 loaded prompts"},
		{&fakeEngine{hasRemoteStore: true}, Passed, "after a read from a"},
		{&fakeEngine{noMetrics: true}, Passed, "after a read from a"},
	} {
		tt.reader.readsPeers = true
		reports := newFakeCluster(&fakeEngine{readsPeers: true}, tt.reader).verify(t, Options{})
		expect(t, reports[0], Passed, "peer passed")
		expect(t, reports[1], tt.want, "move passed", "peer "+string(tt.want), tt.text)
	}
}

func TestPeer_IsInconclusiveAfterInterrupt(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	cluster := newFakeCluster(&fakeEngine{readsPeers: true}, &fakeEngine{readsPeers: true, onRequest: func(count int) {
		if count == moveRequests+3 { // during its reads
			cancel()
		}
	}})
	report, _ := Run(ctx, Options{URLs: []string{serve(t, cluster.engines[0]), serve(t, cluster.engines[1])},
		Cluster: cluster, Progress: func(string) {}})
	for _, r := range report.Engines {
		expect(t, r, Inconclusive, "move passed", "peer inconclusive: the command was interrupted")
	}
}
