package hitrate

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

const (
	// PeerPrefix is the path on the peer port under which PeerHandler must be registered.
	PeerPrefix    = "/hitrate/"
	ledgerPath    = PeerPrefix + "ledger"
	newLedgerPath = PeerPrefix + "new-ledger"

	// followInterval is how often a follower asks the leader for a newer ledger.
	followInterval = time.Second
	// staleSlack is how much longer than two rounds a ledger may be old before its rates are withheld.
	staleSlack = 20 * time.Second
)

// Cluster gives access to the other replicas; *cluster.Node implements it.
type Cluster interface {
	leaderrpc.Members
	// CallLeader fails on the leader itself.
	CallLeader(ctx context.Context, path string, body []byte) ([]byte, error)
}

// Options are the dependencies of a Meter.
type Options struct {
	Cluster   Cluster
	Directory *directory.Directory
	// Scrape passes each line of a server's GET /metrics to visit, and returns the server's time, which is zero if
	// unknown. It is nil if scrapes are turned off.
	Scrape func(ctx context.Context, server directory.Server, visit func([]byte) error) (time.Time, error)
	// MarkIncomplete is called when a scrape shows that a server's event queue has overflowed. That leaves no gap in
	// its reports, so nothing else notices the loss.
	MarkIncomplete func(ctx context.Context, server string) error
}

// Meter holds the figures of one replica. Every replica runs Follow, and the leader also runs Lead.
//
// Concurrency: all methods may be called from any goroutine.
type Meter struct {
	opts       Options
	publishing sync.Mutex // serializes changes of current
	current    atomic.Pointer[publication]
}

// publication is a ledger together with what is derived from it.
type publication struct {
	ledger  *ledger
	encoded []byte
	report  *figures.Report
	at      time.Time // when this replica made or got the ledger
}

// New returns a Meter without figures.
func New(o Options) *Meter { return &Meter{opts: o} }

// Report returns the current figures, or nil if there are none yet.
func (m *Meter) Report() *figures.Report {
	p := m.current.Load()
	if p == nil {
		return nil
	}
	roundLength := time.Duration(len(p.ledger.Servers)) * scrapeSpacing
	if recent := p.ledger.Recent; len(recent) > 0 {
		roundLength = max(roundLength, min(recent[len(recent)-1].Length, figures.Window))
	}
	if time.Since(p.at) > 2*roundLength+staleSlack {
		return p.ledger.report(true)
	}
	return p.report
}

// publish makes l the current ledger, unless that is at least as new.
func (m *Meter) publish(l *ledger, encoded []byte, at time.Time) {
	m.publishing.Lock()
	defer m.publishing.Unlock()
	if l.version().after(m.version()) {
		m.current.Store(&publication{ledger: l, encoded: encoded, report: l.report(false), at: at})
	}
}

// version orders ledgers. The Raft term comes first, because a leader that found no ledger starts again at round 1.
type version struct{ term, round uint64 }

func (v version) after(other version) bool {
	return v.term > other.term || v.term == other.term && v.round > other.round
}

func (l *ledger) version() version { return version{l.Term, l.Round} }

// version returns the version of the current ledger, or the zero value.
func (m *Meter) version() version {
	if p := m.current.Load(); p != nil {
		return p.ledger.version()
	}
	return version{}
}

// Follow copies the leader's ledger until ctx ends.
func (m *Meter) Follow(ctx context.Context) error {
	for backoff.Sleep(ctx, followInterval) {
		if m.opts.Directory.Version().Registered > 0 { // A cluster without MP servers has nothing to copy.
			m.fetch(ctx, m.opts.Cluster.CallLeader)
		}
	}
	return nil
}

// fetch adopts the ledger of another replica if it is newer. An error shows as a stale report.
func (m *Meter) fetch(ctx context.Context, ask func(context.Context, string, []byte) ([]byte, error)) {
	ctx, cancel := context.WithTimeout(ctx, leaderrpc.Timeout)
	defer cancel()
	m.adopt(ask(ctx, ledgerPath, m.ledgerRequest()))
}

// fetchFromAll adopts the newest ledger of all replicas. It reports whether at least half of the others have responded.
func (m *Meter) fetchFromAll(ctx context.Context) bool {
	c := m.opts.Cluster
	replies, responses := leaderrpc.CallAll(ctx, c, c.OtherMembers(), ledgerPath, m.ledgerRequest()), 0
	for _, reply := range replies {
		m.adopt(reply.Value, reply.Err)
		if reply.Err == nil {
			responses++
		}
	}
	return 2*responses >= len(replies)
}

// distribute sends a leader's next ledger to the other replicas before it publishes it, so that the leader exports
// nothing that it would not get back after a restart.
func (m *Meter) distribute(ctx context.Context, next *ledger) {
	made := time.Now() // The wait for a silent replica belongs to the next round.
	c, encoded := m.opts.Cluster, next.encode()
	leaderrpc.CallAll(ctx, c, c.OtherMembers(), newLedgerPath, encoded) // A replica that misses it fetches it.
	if ctx.Err() == nil {
		m.publish(next, encoded, made)
	}
}

// ledgerRequest returns the request for a ledger that is newer than this replica's.
func (m *Meter) ledgerRequest() []byte {
	known := m.version()
	return fmt.Appendln(nil, known.term, known.round)
}

// adopt publishes the ledger in a response, if there is one.
func (m *Meter) adopt(encoded []byte, err error) {
	if err != nil || len(encoded) == 0 {
		return
	}
	if l, err := decodeLedger(encoded); err == nil {
		m.publish(l, encoded, time.Now())
	}
}

// PeerHandler takes the leader's ledgers, and serves this replica's. A request for that names the version that the
// sender has, and the response is empty unless this replica has a later one.
func (m *Meter) PeerHandler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc(newLedgerPath, func(w http.ResponseWriter, r *http.Request) {
		m.adopt(io.ReadAll(http.MaxBytesReader(w, r.Body, maxLedgerBytes)))
	})
	mux.HandleFunc(ledgerPath, func(w http.ResponseWriter, r *http.Request) {
		var known version
		_, _ = fmt.Fscan(io.LimitReader(r.Body, 64), &known.term, &known.round) // An unreadable version counts as 0.
		if p := m.current.Load(); p != nil && p.ledger.version().after(known) {
			_, _ = w.Write(p.encoded) // After an error, the other replica asks again.
		}
	})
	return mux
}
