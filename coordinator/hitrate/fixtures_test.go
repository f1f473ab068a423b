package hitrate

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net/http/httptest"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	chunkSize = 256
	ranks     = 2
)

// Arguments of the fixture's methods.
const (
	withP2P, withoutP2P = true, false
	noLeader            = -1
)

// span is a run of consecutive chunks. Chunks are identified by number.
type span struct{ first, count int }

// fakeServer has the counters of one MP server process.
type fakeServer struct {
	started          time.Time
	requested, hit   uint64
	loadedKeys       uint64
	lookups          uint64
	failure          error
	renderTime       time.Duration // of each scrape
	reportDelay      time.Duration
	lastSeq, scrapes int64
}

// fixture is three replicas and a fleet, in virtual time. The replicas share one directory.
type fixture struct {
	t         *testing.T
	directory *directory.Directory

	mu        sync.Mutex
	servers   map[string]*fakeServer
	meters    [3]*Meter
	stop      [3]func() // stops Follow
	leader    int       // or noLeader
	stepDown  func()
	noScrapes bool
	silent    string // the ID of a replica that does not respond
}

func withFixture(t *testing.T, test func(*testing.T, *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t: t, directory: &directory.Directory{}, servers: map[string]*fakeServer{}, stepDown: func() {}}
		for i := range f.meters {
			f.stop[i] = func() {}
			f.restartReplica(i)
		}
		f.elect(0)
		test(t, f)
		f.stepDown()
		for _, stop := range f.stop {
			stop()
		}
	})
}

// background runs a function until the returned function is called.
func background(run func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { run(ctx) })
	return func() {
		cancel()
		wg.Wait()
	}
}

func (f *fixture) restartReplica(i int) {
	f.stop[i]()
	m := New(Options{Cluster: f, Directory: f.directory, Scrape: f.scrape})
	if f.noScrapes {
		m.opts.Scrape = nil
	}
	f.locked(func() { f.meters[i] = m })
	f.stop[i] = background(func(ctx context.Context) { _ = m.Follow(ctx) })
}

// useOneReplica stops the followers, which saves most of the time of a long test.
func (f *fixture) useOneReplica() {
	for i, stop := range f.stop {
		stop()
		f.locked(func() { f.meters[i] = f.meters[0] })
	}
}

// elect makes replica i the leader, or none if i is noLeader.
func (f *fixture) elect(i int) {
	f.stepDown()
	f.locked(func() { f.leader = i })
	if i >= 0 {
		m := f.meters[i]
		f.stepDown = background(func(ctx context.Context) { _ = m.Lead(ctx, 1) })
		synctest.Wait()
	}
}

func (f *fixture) locked(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
}

// OtherMembers is called only by the leader.
func (f *fixture) OtherMembers() (ids []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for i, m := range f.meters {
		if f.leader < 0 || m != f.meters[f.leader] {
			ids = append(ids, fmt.Sprint(i))
		}
	}
	return ids
}

func (f *fixture) CallMember(ctx context.Context, id, path string, body []byte) ([]byte, error) {
	f.mu.Lock()
	if id == f.silent {
		f.mu.Unlock()
		<-ctx.Done()
		return nil, ctx.Err()
	}
	defer f.mu.Unlock()
	w := httptest.NewRecorder()
	f.meters[id[0]-'0'].PeerHandler().ServeHTTP(w, httptest.NewRequest("POST", path, bytes.NewReader(body)))
	return w.Body.Bytes(), nil
}

func (f *fixture) CallLeader(ctx context.Context, path string, body []byte) ([]byte, error) {
	var leader int
	f.locked(func() { leader = f.leader })
	if leader < 0 {
		return nil, errors.New("no leader")
	}
	return f.CallMember(ctx, fmt.Sprint(leader), path, body)
}

func (f *fixture) scrape(ctx context.Context, server directory.Server, visit func([]byte) error) (time.Time, error) {
	var s *fakeServer
	var renderTime time.Duration
	f.locked(func() {
		s = f.servers[server.ID]
		if s != nil {
			s.scrapes++
			renderTime = s.renderTime
		}
	})
	if s == nil {
		return time.Time{}, errors.New("no longer registered")
	}
	if renderTime > 0 && !backoff.Sleep(ctx, renderTime) {
		return time.Time{}, &client.Error{Failure: plan.NoResponse, Why: "timed out"}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	text := fmt.Appendf(nil, "%s %d\n%s 1\n%s %d\n"+
		"lmcache_mp_lookup_requested_tokens_total{model_name=\"m\"} %d\n"+
		"lmcache_mp_lookup_hit_l2_tokens_total{model_name=\"m\"} 0\n"+
		"lmcache_mp_lookup_hit_l1_tokens_total{model_name=\"m\"} %d\n",
		startTimeMetric, s.started.Unix(), writesMetric, loadsMetric, s.loadedKeys, s.requested, s.hit,
	)
	text = fmt.Appendf(text, "%s{model_name=\"m\"} %d\n"+
		"lmcache_mp_lookup_prompt_tokens_total{model_name=\"m\"} %d\n"+
		"lmcache_mp_lookup_request_hit_tokens_total{model_name=\"m\"} %d\n",
		lookupsMetric, s.lookups, s.requested, s.hit)
	return time.Now(), cmp.Or(s.failure, visitLines(text, visit))
}

func visitLines(text []byte, visit func([]byte) error) error {
	for line := range bytes.Lines(text) {
		if err := visit(line); err != nil {
			return err
		}
	}
	return nil
}

func parseReading(text []byte, now time.Time) (reading, error) {
	parser := newReadingParser()
	if err := visitLines(text, parser.addLine); err != nil {
		return reading{}, err
	}
	return parser.finish(now)
}

// start starts a new process of a server, and registers it.
func (f *fixture) start(id string, p2p bool) {
	f.locked(func() { f.servers[id] = &fakeServer{started: time.Now()} })
	f.register(id, p2p)
}

func (f *fixture) register(id string, p2p bool) {
	registration := directory.Registration{ID: id, IP: "127.0.0.1", HTTPPort: 1, RegistrationID: 1}
	if p2p {
		registration.P2PURL = id + ":1"
	}
	f.directory.Register(registration, chunkSize)
}

func (f *fixture) change(id string, change func(*fakeServer)) {
	f.locked(func() { change(f.servers[id]) })
}

// stallOneScrape delays the server's next scrape, and returns when that has ended.
func (f *fixture) stallOneScrape(id string, stall time.Duration) {
	var before int64
	f.change(id, func(s *fakeServer) { s.renderTime, before = stall, s.scrapes })
	for began := false; !began; time.Sleep(time.Second) {
		f.change(id, func(s *fakeServer) { began = s.scrapes > before })
	}
	f.change(id, func(s *fakeServer) { s.renderTime = 0 })
	time.Sleep(stall)
}

func (f *fixture) serve(id string, requested, hit uint64) {
	f.change(id, func(s *fakeServer) {
		s.requested += requested
		s.hit += hit
	})
}

// storeBatch returns a batch that stores count chunks from first on, for the ranks in the mask.
func storeBatch(holder chunks.Holder, seq int64, rankMask uint16, first, count int) *directory.Batch {
	var hashes []byte
	for i := range count {
		hashes = binary.BigEndian.AppendUint64(hashes, uint64(first+i))
	}
	return &directory.Batch{
		Holder: holder, Seq: seq, Type: directory.Store,
		Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(ranks, 0), Width: 8}},
		Runs:     []chunks.Run{{Ranks: rankMask, Size: 1, Hashes: hashes}},
	}
}

// report applies the store events of a server, with one batch for each rank.
func (f *fixture) report(id string, holder chunks.Holder, s span) {
	for rank := range ranks {
		f.reportRank(id, holder, rank, s)
	}
}

// reportRank applies one batch, which is sent twice.
func (f *fixture) reportRank(id string, holder chunks.Holder, rank int, stored span, edits ...func(*directory.Batch)) {
	var seq int64
	var sent time.Time
	f.change(id, func(s *fakeServer) {
		s.lastSeq++
		seq, sent = s.lastSeq, time.Now().Add(-s.reportDelay)
		holder.Instance, holder.Incarnation = id, s.started.Unix()
	})
	for range 2 {
		batch := storeBatch(holder, seq, 1<<rank, stored.first, stored.count)
		batch.Sent = registry.Micros(sent.UnixMicro())
		for _, edit := range edits {
			edit(batch)
		}
		f.directory.ApplyOrdered(batch, 0)
	}
}

var (
	l1     = chunks.Holder{Tier: chunks.L1, Backend: "dram"}
	disk   = chunks.Holder{Tier: chunks.L2, Backend: "fs"}
	bucket = chunks.Holder{Tier: chunks.L2, Backend: "s3", Shared: true}
)

// compute stores chunks in L1 without counting a load.
func (f *fixture) compute(id string, s span) { f.report(id, l1, s) }

// countLoad raises the server's counter of loaded keys by count chunks, but reports no event.
func (f *fixture) countLoad(id string, count int) {
	f.change(id, func(s *fakeServer) { s.loadedKeys += uint64(count * ranks) })
}

// load stores chunks in L1 and counts them as loaded.
func (f *fixture) load(id string, s span) {
	f.countLoad(id, s.count)
	f.report(id, l1, s)
}

// settle waits until every replica has the figures of a complete round, and returns the report that all agree on.
func (f *fixture) settle() *figures.Report {
	f.t.Helper()
	time.Sleep(2*minRoundLength + 2*followInterval)
	synctest.Wait()
	report := f.meters[0].Report()
	for i, m := range f.meters {
		if got := m.Report(); got == nil || got.Total != report.Total {
			f.t.Fatalf("replica %d reports %+v, but replica 0 reports %+v", i, got, report)
		}
	}
	return report
}
