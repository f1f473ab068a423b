package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestCoordinator_AllKilled kills all replicas at once, under load. Afterward, every replica must have every
// acknowledged write, and a replay of each data directory must give the same state.
func TestCoordinator_AllKilled(t *testing.T) {
	t.Parallel()
	rounds := 2
	if !testutil.Long() {
		rounds = 1
	}
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true, Args: []string{"--instance-timeout", "600"}})
	status, answer := doWhenAvailable(t, http.MethodPut, c.Leader().URL("/config/chunk-size"), `{"chunk_size":16}`)
	if status != http.StatusOK {
		t.Fatalf("chunk size: %d %s", status, answer)
	}
	rng := rand.New(rand.NewPCG(1, 9))
	acked := ackedWrites{port: FreePorts(t, 1)}
	for round := range rounds {
		load, stop := context.WithCancel(t.Context())
		var clients sync.WaitGroup
		for i, r := range c.Replicas() {
			clients.Go(func() { acked.load(load, t, r, i) })
		}
		<-time.After(time.Second + rand.N(time.Second))
		acked.await(t, 10*(round+1))
		for _, r := range c.Replicas() {
			clients.Go(r.Kill)
		}
		stop()
		clients.Wait()
		for _, r := range c.Replicas() {
			r.Relaunch()
		}
		c.Await()
		c.Converge()
		for _, r := range c.Replicas() {
			acked.verify(t, r)
		}
	}
	last := c.Converge()
	for _, r := range c.Replicas() {
		r.Kill()
		disk := openOffline(t, r.DataDir)
		batchSize := func() int { return 1 + rng.IntN(64) }
		if _, got := disk.replayWhole(t, last.Index, true, batchSize).Digest(); got.String() != last.Digest {
			t.Errorf("%s: a replay up to index %d gives digest %s, the replica said %s", r.DataDir, last.Index,
				got, last.Digest)
		}
		disk.close(t)
	}
	t.Logf("answered with success: %d changes", len(acked.all))
}

// TestCoordinator_OneIsLeft kills two of three replicas. The third must keep serving reads, even after a restart. It
// must buffer cache events until there is a leader, and refuse other writes.
func TestCoordinator_OneIsLeft(t *testing.T) {
	testutil.SkipUnlessLong(t)
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true, Args: []string{"--instance-timeout", "600"}})
	left := c.Followers()[0]
	registerMP(t, left.URL(""), "mp")
	const size = `{"chunk_size":16}`
	event := func(seq int) string {
		return fmt.Sprintf(`{"batches":[{"instance_id":"mp","incarnation":1,"seq":%d,"event_type":"store","tier":"l1",
			"backend":"dram","entries":[
			{"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472},"size_bytes":1}]}]}`, seq, seq)
	}
	answers := func(method, path, body string, want int, words string) {
		t.Helper()
		status, answer := doRequest(t, method, left.URL(path), body)
		if status != want || !strings.Contains(answer, words) {
			t.Errorf("%s %s: %d %s, want %d with %q", method, path, status, answer, want, words)
		}
	}
	if status, answer := doWhenAvailable(t, "PUT", left.URL("/config/chunk-size"), size); status != http.StatusOK {
		t.Fatalf("PUT /config/chunk-size: %d %s", status, answer)
	}
	answers("POST", "/events", event(1), 200, "") // applied, or queued until there is a leader
	Eventually(t, formTimeout, "the event is applied", func() error {
		_, answer := doRequest(t, http.MethodGet, left.URL("/directory/keys"), "")
		if !strings.Contains(answer, `"total":1`) {
			return errors.New(answer)
		}
		return nil
	})
	others := c.filter(func(r *Replica) bool { return r != left })
	for _, r := range others {
		r.Kill()
	}
	known := func() {
		t.Helper()
		answers("GET", "/instances", "", 200, `"mp"`)
		answers("GET", "/directory/keys", "", 200, `"total":1`)
		answers("PUT", "/config/chunk-size", size, 200, "16")
		answers("POST", "/directory/match", `{"model_name":"m","world_size":1,"token_ids":[1]}`, 200, `"chunk_size":16`)
	}
	known()
	left.Kill()
	left.Relaunch()
	Eventually(t, readyTimeout, "answers after a restart without a leader", func() error {
		if status, answer := doRequest(t, "GET", left.URL("/directory/keys"), ""); status != http.StatusOK {
			return fmt.Errorf("%d %s", status, answer)
		}
		return nil
	})
	known()
	answers("PUT", "/instances/mp/heartbeat", "", 200, "")
	answers("POST", "/events", event(2), 200, `"queued":1`)
	answers("POST", "/instances", mpRegistration("late", FreePorts(t, 1)), 503, "leader")
	answers("PUT", "/quota/tenant", `{"limit_gb":1}`, 503, "leader")
	for _, r := range others {
		r.Relaunch()
	}
	c.Await()
	for _, r := range c.Replicas() {
		Eventually(t, formTimeout, "the event that waited", func() error {
			if _, answer := doRequest(t, "GET", r.URL("/directory/keys"), ""); !strings.Contains(answer, `"total":2`) {
				return errors.New(answer)
			}
			return nil
		})
	}
	c.Converge()
}

// TestCoordinator_DiskFull fills a replica's disk under load. The replica must exit with an explanation, and have every
// acknowledged write when it restarts with free space.
func TestCoordinator_DiskFull(t *testing.T) {
	t.Parallel()
	mount := mountTmpfs(t, "176m")
	r := Start(t,
		Options{Coordinator: true, DataDir: filepath.Join(mount, "data"), Args: []string{"--instance-timeout", "600"}})
	status, answer := doRequest(t, http.MethodPut, r.URL("/config/chunk-size"), `{"chunk_size":16}`)
	if status != http.StatusOK {
		t.Fatalf("chunk size: %d %s", status, answer)
	}
	acked := ackedWrites{port: FreePorts(t, 1)}
	load, stop := context.WithCancel(t.Context())
	defer stop()
	var client sync.WaitGroup
	client.Go(func() { acked.load(load, t, r, 0) })
	acked.await(t, 10)
	filler := filepath.Join(mount, "filler")
	fillDisk(t, filler, mount, 0)
	wantExit(t, r.AwaitExit(), r.Log(), codeStorage, "restart this replica")
	stop()
	client.Wait()
	if err := os.Remove(filler); err != nil {
		t.Fatal(err)
	}
	r.Restart()
	acked.verify(t, r)
}

// ackedWrites records the writes that a coordinator has acknowledged, and how to check for each.
type ackedWrites struct {
	port int // of servers that do not listen
	mu   sync.Mutex
	n    int
	all  map[string]string // maps the expected text to the path whose response must contain it
}

// visibleWrite is a request, and the evidence that it has taken effect.
type visibleWrite struct {
	method, path, body string
	where              string // the path of a GET request
	shown              string // the text that its response must then contain
}

// writes returns one write of each kind. They are unique to the number n and to the client's replica, home.
func (p *ackedWrites) writes(home, n int) []visibleWrite {
	id := fmt.Sprintf("%d-%d", home, n)
	ttlSeconds := n % 2 * 86400 // Every second pin is a lease.
	return []visibleWrite{
		{
			method: "POST", path: "/instances", body: mpRegistration(id, p.port),
			where: "/instances", shown: fmt.Sprintf(`"instance_id":%q`, id),
		},
		{
			method: "PUT", path: "/quota/" + id, body: fmt.Sprintf(`{"limit_gb":%d}`, n),
			where: "/quota", shown: fmt.Sprintf(`"cache_salt":%q,"quota_limit_gb":%d.0`, id, n),
		},
		{
			method: "POST", path: "/cache/pins",
			body: fmt.Sprintf(`{"model_name":%q,"world_size":1,`+
				`"token_ids":[1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16],"ttl_seconds":%d}`, id, ttlSeconds),
			where: "/cache/pins?limit=10000", shown: fmt.Sprintf(`"model_name":%q`, id),
		},
		{
			method: "POST", path: "/events",
			body: fmt.Sprintf(`{"batches":[{"instance_id":"mp-%d","incarnation":1,"seq":%d,
				"event_type":"store","tier":"l2","backend":"fs","entries":[
				{"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472},"size_bytes":1}]}]}`,
				home, n, n),
			where: "/directory/keys?limit=10000", shown: fmt.Sprintf("%064x", n),
		},
	}
}

// load sends writes through one replica until ctx ends.
func (p *ackedWrites) load(ctx context.Context, t *testing.T, r *Replica, home int) {
	client := &http.Client{Timeout: 10 * time.Second, Transport: &http.Transport{MaxIdleConnsPerHost: 1}}
	defer client.CloseIdleConnections()
	for ctx.Err() == nil {
		p.mu.Lock()
		p.n++
		n := p.n
		p.mu.Unlock()
		for _, change := range p.writes(home, n) {
			req, err := http.NewRequestWithContext(ctx, change.method, r.URL(change.path),
				strings.NewReader(change.body))
			if err != nil {
				t.Error(err)
				return
			}
			req.Header.Set("Content-Type", "application/json")
			req.Header.Set("X-Kvctrl-Commit", "required")
			resp, err := client.Do(req)
			if err != nil {
				<-time.After(5 * time.Millisecond) // killed
				continue
			}
			answer, err := io.ReadAll(resp.Body)
			resp.Body.Close()
			switch {
			case err != nil:
			case resp.StatusCode == http.StatusOK:
				p.mu.Lock()
				if p.all == nil {
					p.all = map[string]string{}
				}
				p.all[change.shown] = change.where
				p.mu.Unlock()
			case resp.StatusCode < http.StatusInternalServerError:
				t.Errorf("%s %s: %d %s", change.method, change.path, resp.StatusCode, answer)
			}
		}
	}
}

// await waits for a number of acknowledged writes, without which a test proves nothing.
func (p *ackedWrites) await(t *testing.T, writes int) {
	t.Helper()
	Eventually(t, readyTimeout, "acknowledged writes", func() error {
		p.mu.Lock()
		defer p.mu.Unlock()
		if n := len(p.all); n < writes {
			return fmt.Errorf("%d so far, want %d", n, writes)
		}
		return nil
	})
}

// verify checks that a replica has every acknowledged write.
func (p *ackedWrites) verify(t *testing.T, r *Replica) {
	t.Helper()
	shown := map[string]string{}
	for path := range maps.Values(p.all) {
		if _, known := shown[path]; known {
			continue
		}
		status, answer := doRequest(t, http.MethodGet, r.URL(path), "")
		if status != http.StatusOK || !json.Valid([]byte(answer)) {
			t.Fatalf("GET %s: %d %.300s", path, status, answer)
		}
		shown[path] = answer
	}
	for what, path := range p.all {
		if !strings.Contains(shown[path], what) {
			t.Errorf("%s was acknowledged, but is missing from %s after all replicas were killed", what, r.URL(path))
		}
	}
}
