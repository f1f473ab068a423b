package e2e

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// TestUpgrade_MPServers upgrades the second release to this build while an MP server of LMCache 0.5.8 reports, goes
// back, and upgrades again. Replicas of both builds agree on every digest. Chunks with tags are never taken for the
// base model's, and the server is shown as incomplete as long as they are left out.
func TestUpgrade_MPServers(t *testing.T) {
	testutil.SkipUnlessLong(t)
	t.Parallel()
	old, today := Released(t, secondRelease), Binary(t)
	c := StartCluster(t, 3, ClusterOptions{Binary: old, Coordinator: true})
	registerMP(t, c.Leader().URL(""), "mp")
	seq, chunks := 0, 0
	report := func(r *Replica, tags string) {
		t.Helper()
		seq++
		chunks++
		body := fmt.Sprintf(`{"batches":[{"instance_id":"mp","incarnation":1,"seq":%d,"event_type":"store","tier":"l2",
			"backend":"fs","entries":[
			{"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472%s},"size_bytes":0,"token_ids":[1],
			"token_offset":0}]}]}`, seq, chunks, tags)
		if status, answer := doRequest(t, http.MethodPost, r.URL("/events"), body); status != http.StatusOK {
			t.Errorf("events: %d %s", status, answer)
		}
	}
	awaitKeys := func(when string, want int) {
		t.Helper()
		// A response to POST /events can mean that the events are only queued.
		Eventually(t, readyTimeout, when, func() error {
			c.Converge()
			for _, r := range c.Live() {
				_, answer := doRequest(t, http.MethodGet, r.URL("/directory/keys?limit=1"), "")
				if !strings.Contains(answer, fmt.Sprintf(`"total":%d,`, want)) {
					return fmt.Errorf("got %.300s, want %d keys", answer, want)
				}
			}
			return nil
		})
	}
	const lora = `,"tags":{"lora":"5b0c"}`
	untagged := 0 // the number of chunks reported without tags
	roll := func(binary string, level int) {
		t.Helper()
		for _, r := range c.LeaderLast() {
			if code := r.Terminate(); code != 0 {
				t.Fatalf("exit code %d", code)
			}
			r.Use(binary)
			r.Restart("--format-level", fmt.Sprint(level))
			c.Await()
			report(r, "")
			untagged++
			if binary == today && level == registry.Level2 {
				report(r, lora)
			}
			awaitKeys("while the replicas run two releases", untagged)
		}
	}
	roll(today, registry.Level2)
	_, answer := doRequest(t, http.MethodGet, c.Leader().URL("/status"), "")
	if !strings.Contains(answer, `"gap_detected":true`) {
		t.Errorf("nothing says that chunks are left out: %s", answer)
	}
	roll(old, registry.Level2)
	roll(today, registry.NewestLevel)
	c.awaitLevel(registry.NewestLevel)
	report(c.Leader(), lora)
	awaitKeys("after the upgrade", untagged+1)
}

// CI builds only the previous release for every change. The rollback also shows that it reads this build's log.
func TestUpgrade_PreviousRelease(t *testing.T) {
	testutil.SkipUnlessLong(t)
	upgradeBothPlanes(t, previousRelease)
}

// TestUpgrade_BothPlanes covers the older releases that have both planes.
func TestUpgrade_BothPlanes(t *testing.T) {
	testutil.SkipUnlessLong(t)
	for _, release := range slices.Sorted(maps.Keys(releaseLevels)) {
		if release != firstRelease && release != previousRelease {
			t.Run(release, func(t *testing.T) { upgradeBothPlanes(t, release) })
		}
	}
}

// upgradeBothPlanes upgrades a release to this build, rolls back, and upgrades again, under the load of engines.
// Between two restarts, an MP server registers, reports and gets a quota at the replica that was restarted last.
func upgradeBothPlanes(t *testing.T, release string) {
	old, today, oldLevel := Released(t, release), Binary(t), releaseLevels[release]
	c := StartCluster(t, 3, ClusterOptions{Args: upgradeArgs, Binary: old, UnsafeCommands: true})
	c.awaitLevel(oldLevel)
	l := startClusterLoad(t, c, upgradeRates())
	servers, url := 0, ""
	addServer := func() {
		id := fmt.Sprint("mp-", servers)
		servers++
		for _, r := range []struct{ method, path, body string }{
			{http.MethodPost, "/instances", mpRegistration(id, FreePorts(t, 1))},
			{http.MethodPut, "/quota/" + id, `{"limit_gb":1}`},
			{http.MethodPost, "/events", fmt.Sprintf(`{"batches":[{"instance_id":%q,"incarnation":1,"seq":1,
				"event_type":"store","tier":"l2","backend":"fs","entries":[{"size_bytes":100,
				"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472}}]}]}`, id, servers)},
		} {
			Eventually(t, formTimeout, r.path, func() error {
				if status, answer := doRequest(t, r.method, url+r.path, r.body); status != http.StatusOK {
					return fmt.Errorf("%d %s", status, answer)
				}
				return nil
			})
		}
	}
	roll := func(binary string, level int) {
		ports := FreePorts(t, 3)
		c.rollEach(binary, func(i int) []string {
			if i > 0 {
				addServer()
			}
			url = "http://" + addr(ports+i)
			args := []string{"--coordinator-port", fmt.Sprint(ports + i), "--format-level", fmt.Sprint(level)}
			if binary == today {
				args = append(args, frequentChecks...)
			}
			return args
		})
		c.awaitLevel(level)
		for i := range 3 {
			at := "http://" + addr(ports+i)
			Eventually(t, formTimeout, "the keys and quotas of all MP servers", func() error {
				_, keys := doRequest(t, http.MethodGet, at+"/directory/keys?limit=1", "")
				_, quotas := doRequest(t, http.MethodGet, at+"/quota", "")
				if !strings.Contains(keys, fmt.Sprintf(`"total":%d,`, servers)) ||
					strings.Count(quotas, `"mp-`) != servers {
					return fmt.Errorf("want %d keys and quotas: %.200s, %s", servers, keys, quotas)
				}
				return nil
			})
		}
	}
	roll(old, oldLevel)
	roll(today, oldLevel)
	roll(old, oldLevel)
	roll(today, registry.NewestLevel)
	for _, r := range l.clients {
		Eventually(t, formTimeout, "a consistency check", func() error {
			checks, err := r.metric("kvctrl_state_checks_total")
			if err == nil && checks == 0 {
				err = errors.New("none has run")
			}
			return err
		})
	}
	l.stopAndVerify(false)
}
