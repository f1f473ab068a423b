package liveness

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"net/http"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/leaderrpc"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/loopstats"
)

const (
	// PeerPath is the path of reports on the peer port, and silencePath that of the question who is silent.
	PeerPath    = "/coordinator/heard"
	silencePath = "/coordinator/silence"

	reportEvery = time.Second
	leaseBytes  = 8
)

// Log puts entries into the replicated log if this replica leads: cluster.Node.Propose.
type Log = cluster.Log

// Leader gives access to the replica that leads; *cluster.Node implements it.
type Leader = leaderrpc.Leader

// Options configure a Tracker. Log, Leader and Directory are required.
type Options struct {
	Log       Log
	Leader    Leader
	Directory *directory.Directory
	// Timeout is the silence after which a server expires. Default 30s, as LMCache's
	// --instance-timeout.
	Timeout time.Duration
	// CheckInterval is how often the leader looks for such servers. If it is not positive,
	// none ever expires.
	CheckInterval time.Duration
	Logger        hclog.Logger // default: none
}

// Tracker is the part of one replica. Any goroutine may call its methods.
type Tracker struct {
	opts Options
	// Checks counts the leader's checks for servers that are silent.
	Checks loopstats.Loop
	heard  leaderrpc.Notes[string, uint64] // by server: the lease of its last registration

	mu sync.Mutex
	// seconds counts the reports. It is the clock by which silence is measured: it stands
	// still while this process does.
	seconds int
	// At the leader: the second in which each lease was heard last, and since which second each
	// server's events are where they are.
	last  map[uint64]int
	spoke map[directory.Speaker]int
}

// New returns a Tracker. Serve must run for it to notice anything.
func New(o Options) *Tracker {
	o.Timeout = cmp.Or(o.Timeout, 30*time.Second)
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	return &Tracker{opts: o, last: map[uint64]int{}, Checks: loopstats.Loop{Interval: max(o.CheckInterval, 0)},
		heard: leaderrpc.Notes[string, uint64]{Both: func(_, next uint64) uint64 { return next }}}
}

// Heard notes a sign of life of a registered server.
func (t *Tracker) Heard(id string, of uint64) { t.heard.Note(id, of) }

// Serve reports to the leader each second until ctx ends.
func (t *Tracker) Serve(ctx context.Context) error {
	for backoff.For(ctx, reportEvery) {
		t.report(ctx)
	}
	return nil
}

// report tells the leader whom this replica has heard from, and learns who is quiet. What did not
// arrive is told again the next time: a server then seems to live for longer than it does, and never
// for less.
func (t *Tracker) report(ctx context.Context) {
	t.mu.Lock()
	t.seconds++
	t.mu.Unlock()
	heard := t.heard.Take()
	var body []byte
	for id, of := range heard {
		if s, registered := t.opts.Directory.Server(id); registered && s.Lease == of {
			body = binary.LittleEndian.AppendUint64(body, s.Lease)
		} else {
			delete(heard, id)
		}
	}
	quiet, err := leaderrpc.Ask(ctx, t.opts.Leader, PeerPath, body, t.hear)
	if err == nil {
		leases := map[uint64]bool{}
		for ; len(quiet) >= leaseBytes; quiet = quiet[leaseBytes:] { // an older leader says nothing
			leases[binary.LittleEndian.Uint64(quiet)] = true
		}
		t.opts.Directory.SetQuiet(leases)
	} else if len(heard) > 0 {
		t.opts.Logger.Debug("cannot send the liveness report to the leader; will retry",
			"servers", len(heard), "error", err)
		t.heard.PutBack(heard)
	}
}

// PeerHandler takes the reports of other replicas, and answers their questions, at
// /coordinator/ on the peer port.
func (t *Tracker) PeerHandler() http.Handler {
	m := http.NewServeMux()
	m.Handle(PeerPath, leaderrpc.AtLeader(t.opts.Leader.IsLeader, leaseBytes*directory.MaxServers, t.hear))
	m.Handle(silencePath, leaderrpc.AtLeader(t.opts.Leader.IsLeader, 0, t.silences))
	return m
}

// Silence returns how long registered servers have been silent, by lease and to the second, as
// the leader knows it. Those that it has neither heard nor judged yet are missing.
func (t *Tracker) Silence(ctx context.Context) (map[uint64]time.Duration, error) {
	b, err := leaderrpc.Ask(ctx, t.opts.Leader, silencePath, nil, t.silences)
	if err != nil {
		return nil, err
	}
	if len(b)%(leaseBytes+4) != 0 {
		return nil, fmt.Errorf("invalid last-seen response from the leader: %d bytes", len(b))
	}
	out := make(map[uint64]time.Duration, len(b)/(leaseBytes+4))
	for ; len(b) > 0; b = b[leaseBytes+4:] {
		out[binary.LittleEndian.Uint64(b)] = time.Duration(binary.LittleEndian.Uint32(b[leaseBytes:])) * reportEvery
	}
	return out, nil
}
