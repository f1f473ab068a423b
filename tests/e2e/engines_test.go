package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// This file tests engines that restart or are removed. See docs/engines.md, "Engine liveness".

// engine starts a simulated engine; the test ends it.
func engine(t testing.TB, at *Replica, o simworker.Options) *simworker.Worker {
	t.Helper()
	o.Pull, o.Reply = at.PullAddr(), at.ReplyAddr()
	w, err := simworker.New(o)
	if err == nil {
		err = w.Start(t.Context())
	}
	if err != nil {
		t.Fatalf("engine %s: %v", o.Instance, err)
	}
	t.Cleanup(func() {
		if err := w.Kill(); err != nil {
			t.Error(err)
		}
	})
	return w
}

// prompt returns one chunk of consecutive token IDs.
func prompt(first int64) []int64 {
	tokens := make([]int64, 256)
	for i := range tokens {
		tokens[i] = first + int64(i)
	}
	return tokens
}

// found waits until a lookup names these instances.
func (c *client) found(t *testing.T, tokens []int64, want ...string) {
	t.Helper()
	Eventually(t, readyTimeout, fmt.Sprintf("lookup of %d… names %q", tokens[0], want), func() error {
		hits, err := c.lookup(tokens)
		if got := slices.Sorted(maps.Keys(hits)); err == nil && !slices.Equal(got, want) {
			err = fmt.Errorf("it names %q", got)
		}
		return err
	})
}

// TestEngines_AddressTakenOver: an engine restarts under another name, as LMCache chooses by
// default, and a command for the old one does not reach it.
func TestEngines_AddressTakenOver(t *testing.T) {
	t.Parallel()
	r := Start(t, Options{})
	c := newClient(t, r)
	old := engine(t, r, simworker.Options{Instance: "old"})
	old.Store(prompt(0))
	c.found(t, prompt(0), "old")
	if err := old.Kill(); err != nil {
		t.Fatal(err)
	}
	successor := engine(t, r, simworker.Options{Instance: "new", Port: old.Port()})
	if hits, err := c.lookup(prompt(0)); err != nil || len(hits) > 0 {
		t.Errorf("the lookup still names %v, %v", hits, err)
	}
	status, answer, err := c.post("/clear", map[string]string{"instance_id": "old", "location": simworker.LocalCPU})
	if err != nil || status != http.StatusNotFound {
		t.Errorf("clear of the old one: %d %s %v", status, answer, err)
	}
	if got := successor.Received(); len(got) > 0 {
		t.Errorf("the new engine got a command for the old one: %+v", got)
	}
}

// An engine crashes, and one of another cluster gets its address. Unless both are unmodified, the first one expires. A
// running engine that has been silent for longer stays.
func TestEngines_AddressTakenByAnotherCluster(t *testing.T) {
	t.Parallel()
	ours := Start(t, Options{Args: []string{"--lmcache-worker-timeout", "3", "--health-check-interval", "1"}})
	theirs := Start(t, Options{})
	c := newClient(t, ours)
	start := func(name string, plugin int64, interval time.Duration) *simworker.Worker {
		w := engine(t, ours, simworker.Options{Instance: name, Plugin: plugin, HeartbeatInterval: interval,
			HeartbeatDelay: time.Millisecond})
		w.Store(prompt(0))
		Eventually(t, readyTimeout, "a heartbeat of "+name, func() error {
			if w.Stats().Heartbeats == 0 {
				return errors.New("none yet")
			}
			return nil
		})
		return w
	}
	const often, once = 200 * time.Millisecond, time.Hour
	start("healthy", pluginwire.Current, often)
	start("silent", pluginwire.Current, once)
	start("silent-unmodified", 0, once)
	for i, plugins := range [][2]int64{{pluginwire.Current, pluginwire.Current}, {pluginwire.Current, 0},
		{0, pluginwire.Current}} {
		crashed := start(fmt.Sprint("crashed-", i), plugins[0], often)
		if err := crashed.Kill(); err != nil {
			t.Fatal(err)
		}
		engine(t, theirs, simworker.Options{Instance: fmt.Sprint("stranger-", i), Plugin: plugins[1],
			Port: crashed.Port()})
	}
	Eventually(t, readyTimeout, "the crashed engines expire", func() error {
		if n, err := c.metric("kvctrl_ingest_expired_workers_total"); err != nil || n < 3 {
			return fmt.Errorf("%v have expired: %v", n, err)
		}
		return nil
	})
	c.found(t, prompt(0), "healthy", "silent", "silent-unmodified")
}

// TestEngines_Unregistered: a controller that has lost its data, or from which an engine was
// removed, finds what the engine stores from then on, and says that it must be restarted.
func TestEngines_Unregistered(t *testing.T) {
	t.Parallel()
	r := Start(t, Options{})
	c := newClient(t, r)
	w := engine(t, r, simworker.Options{Instance: "engine-7"})
	w.Store(prompt(0))
	c.found(t, prompt(0), "engine-7")

	r.Terminate()
	if err := os.RemoveAll(r.DataDir); err != nil {
		t.Fatal(err)
	}
	r.Restart()
	for i, how := range []string{"the data is lost", "removed by a person"} {
		tokens := prompt(int64(1000 * (i + 1)))
		Eventually(t, readyTimeout, how, func() error { // Repeat until the engine has reconnected.
			w.Evict(simworker.LocalCPU, w.Chunks(tokens))
			w.Store(tokens)
			hits, err := c.lookup(tokens)
			if err == nil && len(hits) == 0 {
				err = fmt.Errorf("not found")
			}
			return err
		})
		// A message that is still in flight would register the engine again after its removal.
		last := prompt(int64(10_000 * (i + 1)))
		w.Store(last)
		c.found(t, last, "engine-7")
		if hits, err := c.lookup(prompt(0)); err != nil || len(hits) > 0 {
			t.Errorf("%s: what it stored before is found: %v, %v", how, hits, err)
		}
		var list struct {
			Instances []struct {
				Workers []struct{ Unregistered bool }
			}
		}
		if err := c.getJSON("/instances", &list); err != nil || len(list.Instances) != 1 ||
			!list.Instances[0].Workers[0].Unregistered {
			t.Errorf("%s: %+v, %v; want one worker that is not registered", how, list, err)
		}
		body, _ := json.Marshal(map[string]any{"tokens": prompt(5000)})
		if _, answer, err := c.do(http.MethodPost, "/diagnose", body); err != nil ||
			!strings.Contains(string(answer), "worker_unregistered") || !strings.Contains(string(answer), "engine-7") {
			t.Errorf("%s: the diagnosis does not name it: %s %v", how, answer, err)
		}
		status, answer, err := c.post("/admin/forget", map[string]string{"instance_id": "engine-7"})
		if err != nil || status != http.StatusOK {
			t.Errorf("forget: %d %s %v", status, answer, err)
		}
	}
	status, _, err := c.post("/admin/forget", map[string]string{"instance_id": "engine-7"})
	if err != nil || status != http.StatusNotFound {
		t.Errorf("forget again: %d %v, want 404", status, err)
	}
}

// TestEngines_OneNameForTwo checks that two engines with the same instance ID are reported in the log, the metrics and
// the list of workers, and that they are not asked for one full sync after another.
func TestEngines_OneNameForTwo(t *testing.T) {
	t.Parallel()
	r := Start(t, Options{})
	c := newClient(t, r)
	o := simworker.Options{Instance: "default", HeartbeatInterval: 500 * time.Millisecond,
		Sync: simworker.SyncOptions{Delay: -1, Poll: 200 * time.Millisecond, Pause: -1}}
	both := []*simworker.Worker{engine(t, r, o), engine(t, r, o)}
	addresses := []string{fmt.Sprint("127.0.0.1:", both[0].Port()), fmt.Sprint("127.0.0.1:", both[1].Port())}
	stores := int64(0)
	store := func() {
		for i, w := range both {
			w.Store(prompt(1_000_000*int64(i) + 1000*stores))
		}
		stores++
	}
	Eventually(t, readyTimeout, "a warning with both addresses", func() error {
		store()
		for line := range strings.Lines(r.Log()) {
			// The warning has the port of one engine, and the whole address of the other.
			names := func(byPort, byAddress int) bool {
				return strings.Contains(line, fmt.Sprint("port=", both[byPort].Port())) &&
					strings.Contains(line, addresses[byAddress])
			}
			namesBoth := names(0, 1) || names(1, 0)
			if strings.Contains(line, "[WARN]") && namesBoth {
				return nil
			}
		}
		return fmt.Errorf("none yet")
	})
	asked, err := c.metric("kvctrl_ingest_syncs_asked_total")
	if err != nil {
		t.Fatal(err)
	}
	began := both[0].Stats().Heartbeats
	Eventually(t, readyTimeout, "both go on", func() error {
		store()
		if n := both[0].Stats().Heartbeats - began; n < 10 {
			return fmt.Errorf("%d heartbeats", n)
		}
		return nil
	})
	if now, err := c.metric("kvctrl_ingest_syncs_asked_total"); err != nil || now != asked {
		t.Errorf("%v full syncs were asked for, then %v, %v", asked, now, err)
	}
	if n, err := c.metric("kvctrl_registry_rival_workers"); err != nil || n != 1 {
		t.Errorf("kvctrl_registry_rival_workers is %v, %v", n, err)
	}
	_, answer, err := c.do(http.MethodGet, "/controller/workers", nil)
	namesRival := strings.Contains(string(answer), addresses[0]) || strings.Contains(string(answer), addresses[1])
	if err != nil || !namesRival {
		t.Errorf("the list of workers does not name the other one: %s %v", answer, err)
	}
}
