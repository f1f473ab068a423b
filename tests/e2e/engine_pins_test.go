package e2e

import (
	"bytes"
	"errors"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
)

// turnOver stores more chunks than a cache holds, and reports whether a prompt has survived.
func turnOver(w *simworker.Worker, capacity int64, tokens []int64) (survived bool) {
	w.Store(tokenSequence(1_000_000, 256*capacity))
	w.Store(tokenSequence(2_000_000, 256*capacity))
	return slices.Contains(w.Holds(simworker.LocalCPU), w.Chunks(tokens)[0])
}

func TestPins_EndWithThePlugin(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{Args: []string{"--require-engine-plugin"}})
	c.awaitLevel(registry.NewestLevel)
	leader, followers := c.Roles()
	addr := followers[0].URL("")
	const capacity = 8
	a := engine(t, leader, simworker.Options{Instance: "a", Capacity: capacity, Plugin: pluginwire.OldestSupported})
	older := engine(t, leader, simworker.Options{Instance: "older", Plugin: pluginwire.OldestSupported - 1})
	unmodified := engine(t, leader, simworker.Options{Instance: "unmodified"})
	c.Converge()

	a.Store(prompt(0))
	wantCLI(t, addr, 0, []string{"pinned 256"}, "pin", "a", "--tokens", "0..255", "--ttl", "1h", "--event-id", "p")
	wantCLI(t, addr, 1, []string{"409 conflict"}, "pin", "a", "--tokens", "0..255", "--ttl", "2h", "--event-id", "p")
	if !turnOver(a, capacity, prompt(0)) {
		t.Fatal("a pinned prompt was evicted")
	}
	wantCLI(t, addr, 0, []string{"unpinned 256"}, "unpin", "a", "--tokens", "0..255")
	wantCLI(t, addr, 1, []string{"not pinned"}, "unpin", "a", "--tokens", "0..255")
	if turnOver(a, capacity, prompt(0)) {
		t.Error("an unpinned prompt was not evicted")
	}

	a.Store(prompt(0))
	wantCLI(t, addr, 0, []string{"pinned 256"}, "pin", "a", "--tokens", "0..255")
	wantCLI(t, addr, 0, []string{"pinned 256"}, "pin", "a", "--tokens", "0..255", "--ttl", "1ns")
	Eventually(t, formTimeout, "the pin's expiry", func() error {
		if turnOver(a, capacity, prompt(0)) {
			return errors.New("the prompt is still cached")
		}
		return nil
	})

	a.Store(tokenSequence(5000, 6*256))
	a.Store(prompt(0))
	wantCLI(t, addr, 0, []string{"pinned 1024", "at most half"}, "pin", "a", "--tokens", "5000..6535")
	wantCLI(t, addr, 1, []string{"409 no_room", "at most half"}, "pin", "a", "--tokens", "0..255")

	for _, w := range []*simworker.Worker{older, unmodified} {
		body := jsonMap{"instance_id": w.Instance(), "location": "local_cpu", "tokens": prompt(0), "ttl_seconds": 60}
		wantPluginRequired(t, c.mustPost(followers[0], http.StatusConflict, "/pin", body))
		body["ttl_seconds"] = nil
		wantPluginRequired(t, c.mustPost(followers[0], http.StatusConflict, "/unpin", body))
		wantCLI(t, addr, 1, []string{"plugin_required"}, "pin", w.Instance(), "--tokens", "0..255", "--ttl", "1m")
		body["ttl"] = 60
		c.mustPost(followers[0], http.StatusUnprocessableEntity, "/pin", body)
	}
	wantCLI(t, addr, 1, []string{"409 plugin_required"}, "clear", "unmodified", "--event-id", "refused")
	wantCLI(t, addr, 1, []string{"409 plugin_required"}, "clear", "older")
	wantCLI(t, addr, 1, nil, "events", "refused")
	if got := slices.Concat(older.Received(), unmodified.Received()); len(got) > 0 {
		t.Errorf("refused commands were sent: %v", got)
	}

	for _, command := range []string{"instances", "workers"} {
		wantCLI(t, addr, 0, []string{"PLUGIN", " outdated"}, command)
	}
	metrics := text(t, followers[0], "/metrics")
	for _, want := range []string{`{instance_id="older"} 1`, `{instance_id="unmodified"} 0`} {
		if !strings.Contains(metrics, "kvctrl_engine_plugin"+want) {
			t.Errorf("the metrics lack kvctrl_engine_plugin%s", want)
		}
	}
}

func wantPluginRequired(t *testing.T, response []byte) {
	t.Helper()
	if !bytes.Contains(response, []byte(`"code":"plugin_required"`)) {
		t.Errorf("got %s, want the code plugin_required", response)
	}
}

func TestPins_FillAnUnmodifiedEngine(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 1, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	addr := c.Leader().URL("")
	const capacity = 8
	a := engine(t, c.Leader(), simworker.Options{Instance: "a", Capacity: capacity})
	turnOver(a, capacity, prompt(0)) // Its evictions reveal the size of the cache.
	a.Store(tokenSequence(0, 5*256))
	newClient(t, c.Leader()).found(t, tokenSequence(0, 5*256), "a")

	for range 2 { // A repeated pin takes no more memory.
		wantCLI(t, addr, 0, []string{"pinned 768", "restarts"}, "pin", "a", "--tokens", "0..767")
	}
	if _, out, _ := runCLI(t, addr, "status"); strings.Contains(out, "pins have taken") {
		t.Errorf("status reports pins that take less than half of a cache:\n%s", out)
	}
	wantCLI(t, addr, 0, []string{"pinned 1280"}, "pin", "a", "--tokens", "0..1279")
	awaitCLI(t, addr, 1, []string{"pins have taken the memory of 5 of the"}, "status", "--strict")
}

func TestEngines_MoveLeavesPinnedPrefix(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 1, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	r, addr, peers := c.replicas[0], c.urls(), new(simworker.Peers)
	chat := slices.Concat(prompt(0), prompt(256))
	engine(t, r, simworker.Options{Instance: "a", Peers: peers, Plugin: pluginwire.Current}).Store(chat)
	engine(t, r, simworker.Options{Instance: "b", Peers: peers, Plugin: pluginwire.Current})
	newClient(t, r).found(t, chat, "a")

	wantCLI(t, addr, 0, nil, "pin", "a", "--tokens", "0..255", "--event-id", "system-prompt")
	wantCLI(t, addr, 0, nil, "pin", "a", "--tokens", "0..519")
	wantCLI(t, addr, 0, []string{"moved 512", "has ended", "keeps the first 256 tokens"},
		"move", "a", "b", "--tokens", "0..519")
	wantCLI(t, addr, 0, []string{"system-prompt"}, "pins", "a")
}
