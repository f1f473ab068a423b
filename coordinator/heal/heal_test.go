package heal

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// fleet is MP servers without sockets, and the state machine with one log, in a synctest bubble.
type fleet struct {
	t       *testing.T
	dir     *directory.Directory
	healer  *Healer
	endTerm func()

	mu      sync.Mutex
	rnd     *rand.Rand
	log     *memlog.Log
	term    uint64
	faults  bool
	servers map[string]*server // by host
	pools   map[directory.Pool]map[string]int64
	asked   map[string]int
}

// server is an MP server with one adapter in L2.
type server struct {
	id          string
	pool        directory.Pool
	keys        string // its keys begin with this
	incarnation int64
	seq         int64
	pending     []directory.Batch
	bucket      map[string]int64 // where its pool is, if not where those of its name are
	endpoint    string           // in GET /status, which fails if it is empty
	deaf        bool             // it reports, but answers nobody
}

func (f *fleet) of(s *server) map[string]int64 {
	if s.bucket != nil {
		return s.bucket
	}
	return f.pools[s.pool]
}

func newFleet(t *testing.T, seed uint64) *fleet {
	f := &fleet{t: t, dir: &directory.Directory{}, rnd: rand.New(rand.NewPCG(seed, 1)), servers: map[string]*server{},
		pools: map[directory.Pool]map[string]int64{}, asked: map[string]int{}}
	f.log = memlog.New(coordinator.Plane{Directory: f.dir})
	f.log.SetFault(f.fault)
	f.healer = New(Options{Log: f.log, Directory: f.dir, Servers: servers.NewClient("", f)})
	return f
}

func (f *fleet) add(id string, pool directory.Pool) *server {
	s := &server{id: id, pool: pool, keys: id + "-", incarnation: 1}
	f.servers[id] = s
	if f.pools[pool] == nil {
		f.pools[pool] = map[string]int64{}
	}
	f.commit(coordinator.EncodeRegister(directory.Registration{ID: id, IP: id, HTTPPort: 80,
		Lease: uint64(len(f.servers))}, 0))
	return s
}

func (f *fleet) commit(entry []byte) { f.log.Commit(f.t, entry) }

// fault is what the log does: with faults, an entry may be lost, or applied without an answer.
func (f *fleet) fault(context.Context, []byte) (apply bool, err error) {
	time.Sleep(5 * time.Millisecond)
	f.mu.Lock()
	defer f.mu.Unlock()
	if chance := f.rnd.IntN(40); f.faults && chance < 2 {
		return chance == 1, cluster.ErrUnknownOutcome
	}
	return true, nil
}

// lead begins a term, and ends the one before.
func (f *fleet) lead() {
	if f.endTerm != nil {
		f.endTerm()
	}
	f.term++
	ctx, cancel := context.WithCancel(f.t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		if err := f.healer.runRepairs(ctx, f.term); err != nil {
			f.t.Error(err)
		}
	}()
	f.endTerm = func() { cancel(); <-done; f.endTerm = nil }
}

// change stores or deletes a chunk of a server, which will report it.
func (f *fleet) change(s *server, number int) {
	hash := fmt.Sprintf("%s%03d", s.keys, number)
	_, there := f.of(s)[hash]
	what, size := directory.Store, int64(100+number)
	if there {
		delete(f.of(s), hash)
		what, size = directory.Delete, 0
	} else {
		f.of(s)[hash] = size
	}
	s.seq++
	s.pending = append(s.pending, directory.Batch{
		Holder: chunks.Holder{Instance: s.id, Incarnation: s.incarnation, Tier: chunks.L2, Backend: s.pool.Backend,
			Shared: s.pool.Instance == ""},
		Seq: s.seq, Type: what, Sent: registry.Micros(time.Now().UnixMicro()),
		Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: len(hash)}},
		Runs:     []chunks.Run{{Ranks: 1, Size: size, Hashes: []byte(hash)}},
	})
}

// report sends what a server has to report, except for what is lost.
func (f *fleet) report(s *server, lost func(directory.EventType) bool) {
	s.pending = slices.DeleteFunc(s.pending, func(b directory.Batch) bool { return lost(b.Type) })
	if len(s.pending) > 0 {
		f.commit(coordinator.EncodeEvents(0, s.pending))
	}
	s.pending = nil
}

func none(directory.EventType) bool { return false }

// RoundTrip answers for the servers. With faults, they are slow, refuse, or talk nonsense.
func (f *fleet) RoundTrip(r *http.Request) (*http.Response, error) {
	f.mu.Lock()
	if r.URL.Path == "/status" && f.servers[r.URL.Hostname()].endpoint == "" {
		f.mu.Unlock()
		return nil, io.EOF
	}
	s, fault := f.servers[r.URL.Hostname()], f.rnd.IntN(12)
	if !f.faults {
		fault = -1
	}
	if s.deaf {
		fault = 1
	}
	f.mu.Unlock()
	w := httptest.NewRecorder()
	wait := 200 * time.Millisecond
	switch fault {
	case 0:
		wait = time.Minute
	case 1:
		http.Error(w, `{"detail":"busy"}`, http.StatusServiceUnavailable)
	case 2:
		_, _ = io.WriteString(w, []string{`{}`, `[1]`, `{"adapter":"s3","entries":[{"key":{"chunk_hash_hex":"zz"}}]}`,
			`<html>`, `{"adapter":"s3","entries":[{"key":{}}]}`}[f.term%5])
	}
	select {
	case <-time.After(wait):
	case <-r.Context().Done():
		return nil, r.Context().Err()
	}
	if fault != 1 && fault != 2 {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.asked[s.id+r.URL.Path]++
		switch r.URL.Path {
		case "/status":
			fmt.Fprintf(w, `{"is_healthy":true,"storage_manager":{"l1_manager":{"total_object_count":0},`+
				`"l2_adapters":[{"type":"S3L2Adapter","endpoint":%q}]}}`, s.endpoint)
		case "/config/adapters":
			fmt.Fprintf(w, `{"adapters":[{"index":0,"type_name":%q}]}`, s.pool.Backend)
		default:
			f.list(w, s, r)
		}
	}
	return w.Result(), nil
}

// list answers as LMCache does: keys in order, a token to go on, and only S3 can.
func (f *fleet) list(w http.ResponseWriter, s *server, r *http.Request) {
	if s.pool.Backend != "s3" {
		w.WriteHeader(http.StatusServiceUnavailable)
		fmt.Fprintf(w,
			`{"detail":"L2 adapter 'fs' does not support listing: FSL2Adapter does not implement list_l2_keys"}`)
		return
	}
	size, _ := strconv.Atoi(r.URL.Query().Get("page_size"))
	type object = map[string]any
	entries, next := []object{}, any(nil)
	for _, hash := range slices.Sorted(maps.Keys(f.of(s))) {
		if hash <= r.URL.Query().Get("page_token") {
			continue
		}
		if len(entries) == min(size, 7) {
			next = string(fmt.Appendf(nil, "%s", lastHash(entries)))
			break
		}
		entries = append(entries, object{"size_bytes": f.of(s)[hash], "hash": hash, "key": object{
			"chunk_hash_hex": fmt.Sprintf("%x", hash), "model_name": "m", "kv_rank": chunks.KVRank(1, 0),
			"object_group_id": 0, "cache_salt": "",
		}})
	}
	_ = json.NewEncoder(w).Encode(object{"adapter": "s3", "shared": s.pool.Instance == "", "entries": entries,
		"next_page_token": next})
}

func lastHash(entries []map[string]any) any { return entries[len(entries)-1]["hash"] }

// wrong describes how the directory differs from what a pool holds.
func (f *fleet) wrong(p directory.Pool) string {
	known := map[string]int64{}
	_, all := f.dir.Chunks().List(chunks.Filter{Tier: chunks.L2, Backend: p.Backend}, 0, 10_000)
	for _, e := range all {
		for _, at := range e.Placements {
			if at.Shared && p.Instance == "" || !at.Shared && at.Instance == p.Instance {
				known[string(e.Hash)] = at.Size
			}
		}
	}
	var diff []string
	for hash := range f.pools[p] {
		if known[hash] != f.pools[p][hash] {
			diff = append(diff, "unknown "+hash)
		}
	}
	for hash := range known {
		if _, there := f.pools[p][hash]; !there {
			diff = append(diff, "gone "+hash)
		}
	}
	slices.Sort(diff)
	return strings.Join(diff, ", ")
}

// equal waits until pools are complete, while their servers go on, and compares them.
func (f *fleet) equal(when string, pools ...directory.Pool) {
	f.t.Helper()
	incomplete := func() bool {
		return slices.ContainsFunc(f.dir.IncompletePools(),
			func(l directory.IncompletePool) bool { return slices.Contains(pools, l.Pool) })
	}
	for second := 0; second < 10 || incomplete(); second++ {
		f.mu.Lock()
		for _, id := range slices.Sorted(maps.Keys(f.servers)) {
			f.change(f.servers[id], f.rnd.IntN(60))
			f.report(f.servers[id], none)
		}
		f.mu.Unlock()
		if time.Sleep(300 * time.Millisecond); second > 5*int(maxPoolBackoff/time.Second) {
			f.t.Errorf("%s: still incomplete: %+v", when, f.dir.IncompletePools())
			return
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, p := range pools {
		if diff := f.wrong(p); diff != "" {
			f.t.Errorf("%s, %+v: %s", when, p, diff)
		}
	}
}

// Whatever is lost, and whatever happens to the repairs: in the end the directory knows what is in
// the pools that can be listed, and says which of the others may be wrong.
func TestHealer_AnythingLost(t *testing.T) {
	for seed := range uint64(12) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { synctest.Test(t, func(t *testing.T) { anythingLost(t, seed) }) })
	}
}

func anythingLost(t *testing.T, seed uint64) {
	f := newFleet(t, seed)
	shared := directory.Pool{Backend: "s3"}
	for _, id := range []string{"a", "b"} {
		f.add(id, shared)
	}
	private, disk := directory.Pool{Instance: "c", Backend: "s3"}, directory.Pool{Instance: "d", Backend: "fs"}
	f.add("c", private)
	f.add("d", disk)
	f.faults = true
	f.lead()
	lost := func(what directory.EventType) bool {
		return f.rnd.IntN(4) == 0 &&
			(seed%3 == 0 || seed%3 == 1 && what == directory.Store || seed%3 == 2 && what == directory.Delete)
	}
	for range 600 { // seconds
		time.Sleep(time.Second)
		f.mu.Lock()
		for _, id := range slices.Sorted(maps.Keys(f.servers)) {
			s := f.servers[id]
			for range f.rnd.IntN(4) {
				f.change(s, f.rnd.IntN(60))
			}
			if f.rnd.IntN(3) > 0 {
				f.report(s, lost)
			}
			if f.rnd.IntN(200) == 0 { // killed: what it has not reported is lost, too
				s.incarnation, s.seq, s.pending = s.incarnation+1, 0, nil
			}
		}
		again := f.rnd.IntN(40) == 0
		f.mu.Unlock()
		if again {
			f.lead()
		}
	}
	f.faults = false
	f.lead()
	f.equal("after all losses", shared, private)
	f.mu.Lock()
	for _, s := range f.servers { // killed: nobody hears of the last changes
		f.change(s, 1)
		f.change(s, 2)
		s.incarnation, s.seq, s.pending = s.incarnation+1, 0, nil
	}
	f.mu.Unlock()
	f.equal("after kills", shared, private)
	f.endTerm()
	losses := f.dir.IncompletePools()
	if len(losses) != 1 || losses[0].Pool != disk || !losses[0].Unlistable || losses[0].Batches == 0 {
		t.Errorf("incomplete: %+v, want only the disk", losses)
	}
	if h := f.dir.RepairState(); h.Repairs == 0 || h.Added+h.Removed == 0 || h.Listing.Changed >= 0 {
		t.Errorf("%+v", h)
	}
}

// copies returns how many the directory knows in L2.
func (f *fleet) copies() (n int64) {
	for _, u := range f.dir.Chunks().Usage() {
		if u.Tier == chunks.L2 {
			n += u.Keys
		}
	}
	return n
}

// Servers that were not told that they share a bucket list all of it. Each object counts once, and
// what one of them has lost stays incomplete.
func TestHealer_OneBucketWithoutShared(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, bucket := newFleet(t, 1), map[string]int64{}
		for i := range 5 {
			s := f.add(fmt.Sprint("s", i), directory.Pool{Instance: fmt.Sprint("s", i), Backend: "s3"})
			s.bucket, s.endpoint = bucket, "bucket.example"
			for k := range 20 {
				f.change(s, k)
			}
			f.report(s, none)
		}
		bucket["from-before"] = 1
		f.lead()
		time.Sleep(10 * time.Minute)
		if n, losses := f.copies(), f.dir.IncompletePools(); n != 101 || len(losses) != 0 {
			t.Errorf("%d copies of 101 objects; incomplete: %+v", n, losses)
		}
		f.mu.Lock()
		s := f.servers["s0"]
		f.change(s, 0) // deleted
		f.change(s, 20)
		f.report(s, func(directory.EventType) bool { return true })
		f.change(s, 21)
		f.report(s, none)
		f.mu.Unlock()
		time.Sleep(10 * time.Minute)
		if n, losses := f.copies(), f.dir.IncompletePools(); n != 102 || len(losses) != 1 || !losses[0].Unlistable {
			t.Errorf("%d copies of 102 objects; incomplete: %+v", n, losses)
		}
		f.endTerm()
	})
}

// A pool in use becomes complete, though most of its chunks are deleted or stored again while it is
// being listed.
func TestHealer_BusyPool(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, 1)
		s := f.add("a", directory.Pool{Backend: "s3"})
		s.bucket = map[string]int64{}
		tell := func(what directory.EventType, hashes []byte) {
			if len(hashes) == 0 {
				return
			}
			s.seq++
			f.commit(coordinator.EncodeEvents(0, []directory.Batch{{
				Holder: chunks.Holder{Instance: "a", Incarnation: 1, Tier: chunks.L2, Backend: "s3", Shared: true},
				Seq:    s.seq, Type: what,
				Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 6}},
				Runs:     []chunks.Run{{Ranks: 1, Size: 100, Hashes: hashes}},
			}}))
		}
		for k := range 2000 { // from before
			s.bucket[fmt.Sprintf("%06d", k)] = 100
		}
		f.lead()
		for range 300 { // seconds; a listing takes 70
			f.mu.Lock()
			var stored, deleted []byte
			for _, k := range f.rnd.Perm(2000)[:1900] {
				hash := fmt.Sprintf("%06d", k)
				if _, there := s.bucket[hash]; there {
					delete(s.bucket, hash)
					deleted = append(deleted, hash...)
				} else {
					s.bucket[hash] = 100
					stored = append(stored, hash...)
				}
			}
			tell(directory.Delete, deleted)
			tell(directory.Store, stored)
			f.mu.Unlock()
			time.Sleep(time.Second)
		}
		if losses, n := f.dir.IncompletePools(), f.copies(); len(losses) != 0 || n != int64(len(s.bucket)) {
			t.Errorf("%d copies of %d; incomplete: %+v; %+v", n, len(s.bucket), losses, f.healer.Passes.Stats())
		}
		f.endTerm()
	})
}

// Servers with different buckets start in one pool, which their endpoints split. The keys of a bucket stay in the index
// while its server is away or does not respond.
func TestHealer_OtherBucket(t *testing.T) {
	for _, c := range []struct {
		about      string
		each, both int // keys in each bucket only, and in both
		then       func(*fleet)
		want       int
		complete   bool
	}{
		{"both are asked", 20, 0, func(*fleet) {}, 42, true},
		{"one is from before", 0, 0, func(f *fleet) { f.servers["s1"].bucket["old"] = 1 }, 7, true},
		{"much is in both", 5, 95, func(*fleet) {}, 202, true},
		{"neither reports its endpoint", 20, 0, func(f *fleet) {
			f.servers["s0"].endpoint, f.servers["s1"].endpoint = "", ""
		}, 42, true},
		{"one has left", 20, 0, func(f *fleet) {
			f.commit(coordinator.EncodeDeregister("s1", 0, registry.Micros(time.Now().UnixMicro())))
		}, 43, false},
		{"one does not answer", 20, 0, func(f *fleet) { f.servers["s1"].deaf = true }, 43, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newFleet(t, 1)
			for i := range 2 {
				s := f.add(fmt.Sprint("s", i), directory.Pool{Backend: "s3"})
				s.bucket, s.endpoint = map[string]int64{}, s.id+".example"
				for k := range c.each {
					f.change(s, k)
				}
				own := s.keys
				s.keys = "x-"
				for k := range c.both {
					f.change(s, k)
				}
				s.keys = own
				f.report(s, none)
				f.change(s, 0) // deleted, or stored
				f.change(s, 99)
				f.report(s, func(directory.EventType) bool { return true })
				f.change(s, 98)
				f.report(s, none)
			}
			c.then(f)
			f.lead()
			time.Sleep(3 * time.Hour)
			if n := f.copies(); n != int64(c.want) || (len(f.dir.IncompletePools()) == 0) != c.complete {
				t.Errorf("%s: %d copies, want %d; incomplete: %+v; %+v", c.about, n, c.want, f.dir.IncompletePools(),
					f.healer.Passes.Stats())
			}
			f.endTerm()
		})
	}
}

// Servers with one bucket agree that most of it is gone, such as by a rule of the bucket.
func TestHealer_MostIsGone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, bucket := newFleet(t, 1), map[string]int64{}
		for i := range 3 {
			s := f.add(fmt.Sprint("s", i), directory.Pool{Backend: "s3"})
			s.bucket, s.endpoint = bucket, "bucket.example"
			for k := range 20 {
				f.change(s, k)
			}
			f.report(s, none)
		}
		for _, hash := range slices.Sorted(maps.Keys(bucket))[5:] {
			delete(bucket, hash)
		}
		f.lead()
		time.Sleep(10 * time.Minute)
		if n, losses := f.copies(), f.dir.IncompletePools(); n != 5 || len(losses) != 0 {
			t.Errorf("%d copies of 5; incomplete: %+v; %+v", n, losses, f.healer.Passes.Stats())
		}
		f.endTerm()
	})
}

// In a fleet with private disks, unreachable servers do not delay the repair of the others, and the cost is not
// quadratic in the size of the fleet.
func TestHealer_LargeFleet(t *testing.T) {
	began := processorTime(t)
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, 1)
		for i := range 2000 {
			id := fmt.Sprint("s", i)
			s := f.add(id, directory.Pool{Instance: id, Backend: "fs"})
			s.deaf = i%2 == 0
			f.change(s, i)
			f.report(s, none)
		}
		bucket := directory.Pool{Backend: "s3"}
		s := f.add("z", bucket)
		f.change(s, 1)
		f.report(s, none)
		f.lead()
		time.Sleep(20 * time.Minute)
		f.endTerm()
		for _, l := range f.dir.IncompletePools() {
			if l.Pool == bucket || !f.servers[l.Instance].deaf {
				t.Fatalf("still incomplete: %+v", l)
			}
		}
	})
	if took := processorTime(t) - began; took > time.Minute { // It needs 2 s, or 12 with the race detector.
		t.Errorf("took %v", took)
	}
}

func processorTime(t *testing.T) time.Duration {
	var u unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &u); err != nil {
		t.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// endless are servers that answer nothing.
type endless struct{}

func (endless) Adapters(ctx context.Context, of directory.Server) ([]string, error) {
	if of.ID == "lists nothing" {
		return nil, nil
	}
	<-ctx.Done()
	return nil, ctx.Err()
}

func (endless) List(ctx context.Context, _ directory.Server, _, _ string, _ int) (servers.Page, error) {
	<-ctx.Done()
	return servers.Page{}, ctx.Err()
}

// TestHealer_Deadlines: each question has one, whatever asks the servers.
func TestHealer_Deadlines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		for _, id := range []string{"tells nothing", "lists nothing"} {
			from, began := directory.Server{Registration: directory.Registration{ID: id}}, time.Now()
			err := New(Options{Servers: endless{}}).repairPool(ctx, directory.Repair{}, from)
			if took := time.Since(began); err == nil || took != servers.DefaultDeadline {
				t.Errorf("%s: %v after %v", id, err, took)
			}
		}
	})
}
