package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// TestUpgrade_KeepsPinsLeasesAndDrain upgrades release 0.3.0 to this build one replica at a time, rolls back before the
// format level rises, and upgrades again. Throughout, MP servers report events, a client writes pins, leases and
// quotas, and one server is being drained. After every restart, all replicas must have the same digest and every
// acknowledged write. At level 4, the drain must keep its id across a leader change, and finish.
func TestUpgrade_KeepsPinsLeasesAndDrain(t *testing.T) {
	testutil.SkipUnlessLong(t)
	t.Parallel()
	old, current := Released(t, thirdRelease), Binary(t)
	u := startUpgrade(t, old)
	c := u.cluster

	first := c.Leader()
	u.restart(first, current, registry.NewestLevel)
	u.makeLeader(first)
	c.awaitLevel(registry.Level3) // the other two replicas hold the level down
	u.restart(first, old, registry.Level3)

	u.restartAll(current, registry.Level3)
	c.awaitLevel(registry.Level3)
	u.restartAll(old, registry.Level3)
	u.restartAll(current, registry.NewestLevel)
	c.awaitLevel(registry.NewestLevel)
	u.verify("after the level rose")

	u.finishDrain(current)
	u.stopLoad()
	u.releaseOldPins()
	u.restartAll(current, registry.NewestLevel) // from level 4 snapshots
	c.tooOld(old)
}

const (
	upgradeChunkSize    = 16
	upgradePromptChunks = 2
	upgradeChunkBytes   = 1 << 20

	// The drained server holds drainBacklog prompts, and the drain copies one prompt per second. The drain therefore
	// outlasts the restarts even on a slow machine. finishDrain evicts all but the first drainKept prompts.
	drainedServer = "mp-0"
	drainBacklog  = 900
	drainKept     = 5
)

// upgrade is a coordinator cluster with a simulated fleet, a running drain and a client that writes continuously.
type upgrade struct {
	t        *testing.T
	cluster  *Cluster
	fleet    *simserver.Fleet
	urls     []string
	hasher   *tokens.Hasher
	stopLoad func()
	// oldBinary is the path of the old release's binary.
	oldBinary string
	// drainID is the id of the finished drain, or "" while the drain is running.
	drainID string

	// mu guards the fields below. The client holds it for each round of writes, so holding it pauses the load.
	mu         sync.Mutex
	nextPrompt int
	upgraded   map[string]bool // replica URL -> whether the replica runs this build
	pinned     []int           // prompts with an acknowledged counted pin
	unpinned   []int           // prompts with an acknowledged pin and an acknowledged unpin
	leased     map[int]float64 // prompt -> acknowledged end of its lease, in Unix seconds
	quotas     map[string]int  // tenant -> acknowledged quota, in GiB
}

func upgradePrompt(n int) []int64 {
	ids := make([]int64, upgradePromptChunks*upgradeChunkSize)
	for i := range ids {
		ids[i] = int64(n*len(ids) + i)
	}
	return ids
}

// startUpgrade starts a cluster of the given binary, the fleet, the drain and the client.
func startUpgrade(t *testing.T, binary string) *upgrade {
	args := []string{"--instance-timeout", "600"}
	c := StartCluster(t, 3, ClusterOptions{Binary: binary, Coordinator: true, Args: args})
	c.awaitLevel(registry.Level3)
	u := &upgrade{t: t, cluster: c, oldBinary: binary, nextPrompt: drainBacklog,
		upgraded: map[string]bool{}, leased: map[int]float64{}, quotas: map[string]int{}}
	for _, r := range c.Replicas() {
		u.urls = append(u.urls, r.URL(""))
	}
	var err error
	if u.hasher, err = tokens.New(tokens.Blake3, upgradeChunkSize); err != nil {
		t.Fatal(err)
	}
	u.fleet, err = simserver.NewFleet(simserver.FleetOptions{Servers: 3, Server: simserver.Options{
		Coordinators: u.urls, MemoryOnly: true, ChunkSize: upgradeChunkSize, ChunkBytes: upgradeChunkBytes,
		Heartbeat: time.Second, Flush: 100 * time.Millisecond, Patience: readyTimeout, PeerDiscovery: -1,
	}})
	if err == nil {
		err = u.fleet.Start(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		for i := range 3 {
			if err := u.fleet.Server(i).Kill(); err != nil {
				t.Error(err)
			}
		}
	})

	for n := range drainBacklog {
		u.fleet.Server(0).Store(upgradePrompt(n))
	}
	u.awaitIndexed(drainBacklog - 1)
	Eventually(t, readyTimeout, "the start of the drain", func() error {
		limit := map[string]any{"max_bytes_per_second": upgradePromptChunks * upgradeChunkBytes}
		return u.call(c.Leader().URL(""), http.MethodPost, "/instances/"+drainedServer+"/drain", limit, nil)
	})

	stop, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		for range backoff.Attempts(t.Context(), 50*time.Millisecond, 50*time.Millisecond) {
			select {
			case <-stop:
				return
			default:
				u.writeRound()
			}
		}
	}()
	u.stopLoad = sync.OnceFunc(func() {
		close(stop)
		<-stopped
	})
	t.Cleanup(u.stopLoad)
	u.verify("before the upgrade")
	return u
}

// call sends a request, and decodes a successful response into response unless that is nil.
func (u *upgrade) call(base, method, path string, request, response any) error {
	var body []byte
	if request != nil {
		var err error
		if body, err = json.Marshal(request); err != nil {
			return err
		}
	}
	var status int
	var text string
	_ = Poll(formTimeout, func() error { // A busy machine can cause an election during a read.
		status, text = doRequest(u.t, method, base+path, string(body))
		if method == http.MethodGet && status == http.StatusServiceUnavailable {
			return errors.New(text)
		}
		return nil
	})
	if status < 200 || status > 299 {
		return fmt.Errorf("%s %s: %d %.500s", method, path, status, text)
	}
	if response == nil {
		return nil
	}
	return json.Unmarshal([]byte(text), response)
}

func promptRequest(n int) map[string]any {
	return map[string]any{"model_name": "sim", "world_size": 1, "token_ids": upgradePrompt(n)}
}

// writeRound stores a prompt, and sends a pin, a lease and a quota to random replicas. It records the writes that were
// acknowledged. Each write has its own prompt or tenant, so a write with an unknown outcome affects no other.
func (u *upgrade) writeRound() {
	u.mu.Lock()
	defer u.mu.Unlock()
	pin, lease := u.nextPrompt, u.nextPrompt+1
	u.nextPrompt += 2
	u.fleet.Server(1 + rand.IntN(2)).Store(upgradePrompt(pin))

	if _, ok := u.changePins(http.MethodPost, promptRequest(pin)); ok {
		if pin%3 != 0 {
			u.pinned = append(u.pinned, pin)
		} else if _, ok := u.changePins(http.MethodDelete, promptRequest(pin)); ok {
			u.unpinned = append(u.unpinned, pin)
		}
	}

	request := promptRequest(lease)
	request["ttl_seconds"] = 3600
	if response, ok := u.changePins(http.MethodPost, request); ok {
		u.leased[lease] = response.ExpiresAt
	}

	tenant := fmt.Sprint("tenant-", pin)
	if u.call(u.randomURL(), http.MethodPut, "/quota/"+tenant, map[string]any{"limit_gb": pin}, nil) == nil {
		u.quotas[tenant] = pin
	}
}

func (u *upgrade) randomURL() string { return u.urls[rand.IntN(len(u.urls))] }

// pinsResponse is the response to POST and DELETE /cache/pins.
type pinsResponse struct {
	Chunks    int     `json:"requested"`
	ExpiresAt float64 `json:"expires_at"`
}

// changePins sends a pin or an unpin to a random replica, and reports whether the replica acknowledged the change for
// the whole prompt. The caller holds mu.
//
// Release 0.3.0 has a bug: until a restarted replica has loaded the fleet's chunk size, it acknowledges such a request
// for zero chunks. That response is tolerated from the old release only.
func (u *upgrade) changePins(method string, request map[string]any) (response pinsResponse, acknowledged bool) {
	base := u.randomURL()
	if u.call(base, method, "/cache/pins", request, &response) != nil {
		return response, false
	}
	if response.Chunks != upgradePromptChunks && u.upgraded[base] {
		u.t.Errorf("%s /cache/pins at %s: got 200 for %d chunks, want %d chunks",
			method, base, response.Chunks, upgradePromptChunks)
	}
	return response, response.Chunks == upgradePromptChunks
}

// restartAll restarts the followers and then the leader.
func (u *upgrade) restartAll(binary string, level int) {
	u.t.Helper()
	for _, r := range u.cluster.LeaderLast() {
		u.restart(r, binary, level)
	}
}

// restart restarts a replica with a binary and a --format-level, and verifies the cluster. The replica takes a snapshot
// first, so the next binary reads both a snapshot and log entries of the previous one.
func (u *upgrade) restart(r *Replica, binary string, level int) {
	u.t.Helper()
	u.cluster.mustPost(r, http.StatusOK, "/admin/snapshot", nil)
	u.awaitWrites()
	if code := r.Terminate(); code != 0 {
		u.t.Fatalf("SIGTERM ended the replica on %s with exit code %d, want 0", r.PeerAddr(), code)
	}
	u.mu.Lock()
	u.upgraded[r.URL("")] = binary != u.oldBinary
	u.mu.Unlock()
	r.Use(binary)
	r.Restart(append(slices.Clone(u.cluster.o.Args), "--format-level", strconv.Itoa(level))...)
	u.cluster.Await()
	u.verify(fmt.Sprintf("after restarting %s with %s", r.PeerAddr(), binary))
}

// makeLeader transfers the leadership to a replica, and verifies the cluster.
func (u *upgrade) makeLeader(r *Replica) {
	u.t.Helper()
	Eventually(u.t, formTimeout, "a leadership transfer", func() error {
		status, err := u.cluster.Status(r)
		if err != nil {
			return err
		}
		return u.call(r.URL(""), http.MethodPost, "/admin/transfer", map[string]string{"node_id": status.NodeID}, nil)
	})
	u.cluster.Await()
	u.verify("after the leadership transfer")
}

// awaitWrites waits until the cluster has acknowledged more writes of every kind. It returns at once if the drain has
// finished, because the load is stopped then.
func (u *upgrade) awaitWrites() {
	u.t.Helper()
	counts := func() [4]int {
		u.mu.Lock()
		defer u.mu.Unlock()
		return [4]int{len(u.pinned), len(u.unpinned), len(u.leased), len(u.quotas)}
	}
	before := counts()
	Eventually(u.t, formTimeout, "acknowledged pins, unpins, leases and quotas", func() error {
		for i, n := range counts() {
			if n == before[i] && u.drainID == "" {
				return fmt.Errorf("no new write of kind %d after %v", i, before)
			}
		}
		return nil
	})
}

// awaitIndexed waits until every replica finds a prompt in the index.
func (u *upgrade) awaitIndexed(prompt int) {
	u.t.Helper()
	Eventually(u.t, readyTimeout, fmt.Sprintf("prompt %d in the index", prompt), func() error {
		for _, base := range u.urls {
			var match struct{ Instances []json.RawMessage }
			if err := u.call(base, http.MethodPost, "/directory/match", promptRequest(prompt), &match); err != nil {
				return err
			}
			if len(match.Instances) == 0 {
				return fmt.Errorf("%s finds no holder", base)
			}
		}
		return nil
	})
}

// verify checks that the cluster accepts writes and events, that the digests agree, that every replica has every
// acknowledged write, and that the drain is still in place.
func (u *upgrade) verify(when string) {
	u.t.Helper()
	u.awaitWrites()
	u.mu.Lock()
	defer u.mu.Unlock()
	// A server loses the report that it sends to a stopped replica, so each attempt stores a new prompt.
	Eventually(u.t, readyTimeout, when+": a delivered event report", func() error {
		lost := u.fleet.Server(1).Stats().Lost
		u.nextPrompt += 2
		u.fleet.Server(1).Store(upgradePrompt(u.nextPrompt - 1))
		u.fleet.Server(1).Report(u.t.Context())
		if u.fleet.Server(1).Stats().Lost != lost {
			return fmt.Errorf("the report of prompt %d was lost", u.nextPrompt-1)
		}
		return nil
	})
	u.awaitIndexed(u.nextPrompt - 1)
	u.cluster.Converge()
	for _, base := range u.urls {
		u.verifyPins(when, base)
		u.verifyQuotas(when, base)
	}
	Eventually(u.t, readyTimeout, when+": the state of the drain", func() error {
		got, err := u.drainState()
		if err == nil && (!got.Draining || got.Failed || got.Drained != (u.drainID != "")) {
			err = fmt.Errorf("got %+v, want a drain that has finished: %t", got, u.drainID != "")
		}
		return err
	})
	if u.t.Failed() {
		u.t.FailNow()
	}
}

// pinnedKey is one row of GET /cache/pins.
type pinnedKey struct {
	Key struct {
		Hash string `json:"chunk_hash_hex"`
	}
	Count     int     `json:"pin_count"`
	ExpiresAt float64 `json:"expires_at"`
}

func (u *upgrade) verifyPins(when, base string) {
	u.t.Helper()
	byHash := map[string]pinnedKey{}
	for {
		var page struct{ Pins []pinnedKey }
		path := fmt.Sprintf("/cache/pins?consistency=linearizable&timeout=1m&limit=10000&offset=%d", len(byHash))
		if err := u.call(base, http.MethodGet, path, nil, &page); err != nil {
			u.t.Fatalf("%s: %v", when, err)
		}
		if len(page.Pins) == 0 {
			break
		}
		for _, p := range page.Pins {
			byHash[p.Key.Hash] = p
		}
	}
	check := func(prompt int, want string, ok func(p pinnedKey, listed bool) bool) {
		u.t.Helper()
		var ids []uint32
		for _, id := range upgradePrompt(prompt) {
			ids = append(ids, uint32(id))
		}
		hashes := u.hasher.Hashes(nil, ids)
		for hash := range slices.Chunk(hashes, len(hashes)/upgradePromptChunks) {
			if p, listed := byHash[fmt.Sprintf("%x", hash)]; !ok(p, listed) {
				u.t.Fatalf("%s, at %s, prompt %d: got %+v (listed: %t), want %s", when, base, prompt, p, listed, want)
			}
		}
	}
	for _, prompt := range u.pinned {
		check(prompt, "one pin", func(p pinnedKey, _ bool) bool { return p.Count == 1 && p.ExpiresAt == 0 })
	}
	for _, prompt := range u.unpinned {
		check(prompt, "no pin", func(_ pinnedKey, listed bool) bool { return !listed })
	}
	for prompt, end := range u.leased {
		want := fmt.Sprintf("a lease until %.0f", end)
		check(prompt, want, func(p pinnedKey, listed bool) bool { return listed && p.ExpiresAt == end })
	}
}

func (u *upgrade) verifyQuotas(when, base string) {
	u.t.Helper()
	var list struct {
		Rows []struct {
			Tenant string  `json:"cache_salt"`
			GiB    float64 `json:"quota_limit_gb"`
		} `json:"by_cache_salt"`
	}
	if err := u.call(base, http.MethodGet, "/quota?consistency=linearizable&timeout=1m", nil, &list); err != nil {
		u.t.Fatalf("%s: %v", when, err)
	}
	got := map[string]int{}
	for _, row := range list.Rows {
		got[row.Tenant] = int(row.GiB)
	}
	for tenant, want := range u.quotas {
		if got[tenant] != want {
			u.t.Fatalf("%s, at %s: got a quota of %d GiB for %s, want %d", when, base, got[tenant], tenant, want)
		}
	}
}

// drainState is the part of a server's row in GET /instances that describes its drain.
type drainState struct {
	Server   string `json:"instance_id"`
	Draining bool
	Drained  bool
	Failed   bool   `json:"drain_failed"`
	EventID  string `json:"event_id"`
}

func (u *upgrade) drainState() (drainState, error) {
	var list struct{ Instances []drainState }
	if err := u.call(u.urls[0], http.MethodGet, "/instances?consistency=linearizable", nil, &list); err != nil {
		return drainState{}, err
	}
	i := slices.IndexFunc(list.Instances, func(s drainState) bool { return s.Server == drainedServer })
	if i < 0 {
		return drainState{}, fmt.Errorf("%s is not registered", drainedServer)
	}
	return list.Instances[i], nil
}

// drainEvent is the part of GET /events/{id} that the test checks.
type drainEvent struct {
	Status        string
	CopiedBytes   int64    `json:"copied_bytes"`
	SavedFraction *float64 `json:"saved_fraction"`
}

// finishDrain checks that the drain that the old release started makes progress at level 4, keeps its id when the
// leader restarts, and saves the prompts that the server still holds.
func (u *upgrade) finishDrain(binary string) {
	u.t.Helper()
	var id string
	var event drainEvent
	readEvent := func() error {
		return u.call(u.urls[0], http.MethodGet, "/events/"+id+"?consistency=linearizable", nil, &event)
	}
	Eventually(u.t, readyTimeout, "progress of the drain at level 4", func() error {
		state, err := u.drainState()
		if err != nil {
			return err
		}
		id = state.EventID
		if err := readEvent(); err != nil {
			return err
		}
		if event.Status != "running" || event.CopiedBytes == 0 {
			return fmt.Errorf("drain %s: got %+v, want a running drain with copied bytes", id, event)
		}
		return nil
	})
	u.restart(u.cluster.Leader(), binary, registry.NewestLevel)
	copiedBefore := event.CopiedBytes
	if err := readEvent(); err != nil || event.Status != "running" || event.CopiedBytes < copiedBefore {
		u.t.Fatalf("drain %s under a new leader: got %+v, %v, want it running with at least %d copied bytes",
			id, event, err, copiedBefore)
	}

	source := u.fleet.Server(0)
	Eventually(u.t, readyTimeout, "the eviction of the backlog", func() error {
		for n := drainKept; n < drainBacklog; n++ {
			source.Evict(upgradePrompt(n))
		}
		if got := len(source.Contents()); got > drainKept*upgradePromptChunks {
			return fmt.Errorf("%d chunks are left, some locked by a transfer", got)
		}
		return nil
	})
	Eventually(u.t, formTimeout, "the end of the drain", func() error {
		if err := readEvent(); err != nil {
			return err
		}
		if event.Status != "done" || event.SavedFraction == nil || *event.SavedFraction == 0 {
			return fmt.Errorf("drain %s: got %+v, want status done and a saved fraction above 0", id, event)
		}
		return nil
	})
	u.drainID = id
	if state, err := u.drainState(); err != nil || state.EventID != id {
		u.t.Errorf("got %+v, %v, want the id %s", state, err, id)
	}
	for n := range drainKept {
		prompt := upgradePrompt(n)
		if held := max(u.fleet.Server(1).Holds(prompt), u.fleet.Server(2).Holds(prompt)); held != len(prompt) {
			u.t.Errorf("prompt %d: another server holds %d tokens after the drain, want %d", n, held, len(prompt))
		}
	}
}

// releaseOldPins checks that a pin and a lease that the old release created can be released at level 4, and that this
// leaves all others in place. The load must be stopped.
func (u *upgrade) releaseOldPins() {
	u.t.Helper()
	oldestLease := u.nextPrompt
	for prompt := range u.leased {
		oldestLease = min(oldestLease, prompt)
	}
	for _, prompt := range []int{u.pinned[0], oldestLease} {
		if err := u.call(u.urls[0], http.MethodDelete, "/cache/pins", promptRequest(prompt), nil); err != nil {
			u.t.Fatal(err)
		}
		u.unpinned = append(u.unpinned, prompt)
	}
	u.pinned = u.pinned[1:]
	delete(u.leased, oldestLease)
	u.verify("after releasing pins of the old release")
}
