package e2e

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi"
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

// The plugin of 0.17 would shorten a pin, so there, the leader must prevent that.
func TestPins_NeverShortenAnother(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 1, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	r := c.Leader()
	protocols := map[string]int64{"current": pluginwire.Current, "previous": pluginwire.Reports}
	for name, protocol := range protocols {
		for rank := range int64(2) {
			w := engine(t, r, simworker.Options{Instance: name, Rank: rank, Plugin: protocol})
			w.Store(tokenSequence(0, 512))
			w.StoreKeys(simworker.LocalDisk, w.Chunks(prompt(0)))
		}
	}
	newClient(t, r).found(t, prompt(0), "current", "previous")

	for name, protocol := range protocols {
		for i, step := range []struct {
			path, location string
			tokens, ttl    int
			warning        string
			want           string // the operation and the hours that are left of each pin
		}{
			{"/pin", "cpu", 256, 7200, "", "0:2"},
			{"/pin", "cpu", 256, 60, "it expires in ", "0:2"},
			{"/pin", "cpu", 256, 10800, "", "2:3"},
			{"/pin", "cpu", 256, 0, "", "3:never"},
			{"/pin", "cpu", 256, 60, "it does not expire", "3:never"},
			{"/pin", "cpu", 300, 3600, "", "3:never 5:1"}, // the same chunks
			{"/pin", "cpu", 512, 3600, "", "3:never 5:1 6:1"},
			{"/pin", "disk", 256, 3600, "", "3:never 5:1 6:1 7:1"},
			{"/unpin", "cpu", 256, 0, "", "5:1 6:1 7:1"},
			{"/pin", "cpu", 256, 3600, "", "5:1 6:1 7:1 9:1"},
		} {
			response := string(c.mustPost(r, http.StatusOK, step.path, jsonMap{"instance_id": name,
				"location": step.location, "tokens": tokenRange(0, step.tokens), "ttl_seconds": step.ttl,
				"event_id": fmt.Sprint(name, i)}))
			if !strings.Contains(response, step.warning) || step.warning == "" && strings.Contains(response, "warn") {
				t.Errorf("%s, step %d: got %s, want the warning %q", name, i, response, step.warning)
			}
			var list httpapi.Pins
			if err := json.Unmarshal([]byte(text(t, r, "/pins?instance_id="+name)), &list); err != nil {
				t.Fatal(err)
			}
			var got []string
			for _, pin := range list.Pins {
				left := "never"
				if pin.ExpiresIn != nil {
					left = fmt.Sprintf("%.0f", *pin.ExpiresIn/3600)
				}
				got = append(got, strings.TrimPrefix(pin.EventID, name)+":"+left)
			}
			if protocol == pluginwire.Reports { // Its pins have no times.
				slices.Sort(got)
			}
			if strings.Join(got, " ") != step.want {
				t.Errorf("%s, step %d: got the pins %q, want %q", name, i, got, step.want)
			}
		}
	}
	if _, out, _ := runCLI(t, r.URL(""), "pins", "previous"); !regexp.MustCompile(`512 +- +20`).MatchString(out) {
		t.Errorf("got this list, want a dash for the unknown time:\n%s", out)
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
