package outbox

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
)

// Log has entries applied by the leader, whichever replica that is; *cluster.Node implements it.
type Log = cluster.Submitter

// Options configure an Outbox. Log and Directory are required.
type Options struct {
	Log       Log
	Directory *directory.Directory
	// Deprecated: Level is not needed: the log itself says what it does not take yet.
	Level func() int
	// MaxBytes bounds the queue (256 MiB). One request may exceed it if the queue is empty.
	MaxBytes int64
	// TokenMemory is how many bytes of token IDs the state may keep below format level 4. With 0, the outbox
	// proposes no token IDs at any level.
	TokenMemory int64
	// DrainTimeout is how long Serve goes on after its context has ended (5 s).
	DrainTimeout time.Duration
	Logger       hclog.Logger
}

func (o Options) withDefaults() Options {
	o.MaxBytes = cmp.Or(o.MaxBytes, 256<<20)
	o.DrainTimeout = cmp.Or(o.DrainTimeout, 5*time.Second)
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	return o
}

// Put returns these errors.
var (
	// ErrQueued is returned if some batches are not in the log yet. After Put they will be,
	// unless the process is killed before, or a later batch of the same server gets there
	// first through another replica; after Try they may be.
	ErrQueued = errors.New("the events are not committed yet")
	// ErrFull is returned if there is no room. None of the batches was accepted.
	ErrFull = errors.New("the event queue is full")
	// ErrClosed is returned after Serve has ended, and for batches that it had to give up.
	ErrClosed = errors.New("this replica is stopping")
)

// Outbox is the queue. Any goroutine may call its methods.
type Outbox struct {
	opts Options
	said loglimit.Limiter

	mu      sync.Mutex
	changed sync.Cond          // on mu: there is work or room, or the end has come
	streams map[string]*stream // by name: those with a part that is waiting or in flight
	ready   []*stream          // those that nothing is in flight of, in the order in which they became so
	bytes   int64
	flights []*flight
	closed  bool
	counts  Counts

	generation uint64    // of contents
	began      time.Time // when that was seen first
}

// stream is what waits of one instance, or of one source that is read, oldest first.
type stream struct {
	name    string
	waiting []part
	flying  bool
}

// part is a batch, or as much of it as fits into an entry.
type part struct {
	directory.Batch
	stream string
	size   int64 // in an entry, and about the same here
	of     *request
	nth    int                  // batch of the request
	read   []directory.Position // how far its source was read, once this is applied
}

// request is one call of Put or Feed. Outbox.mu guards it.
type request struct {
	Result
	left  int // parts that nothing is known of
	err   error
	ended func() // called when left is 0
	again bool   // its sender will repeat it, so nothing is lost with it
}

// Result says what became of batches.
type Result struct {
	// Verdicts are in the order of the batches; 0 if it is not known yet.
	Verdicts []directory.Verdict
	// Index is that of the last entry with one of them.
	Index uint64
}

// New returns an Outbox. Serve must run for anything to get into the log.
func New(o Options) *Outbox {
	q := &Outbox{opts: o.withDefaults(), began: time.Now(), streams: map[string]*stream{},
		said: loglimit.Limiter{Every: time.Minute, Max: 16}}
	q.changed.L = &q.mu
	return q
}

// Put accepts all batches or none, and waits for their verdicts until ctx ends. If some are
// missing then, it returns what is known, and ErrQueued.
//
// Ownership: the batches and what they refer to belong to the outbox.
func (o *Outbox) Put(ctx context.Context, batches []directory.Batch) (Result, error) {
	return o.put(ctx, batches, false)
}

// Try is Put for a sender that repeats batches until they are in the log. When ctx ends, it takes
// those that wait out of the queue again, so that repeats do not fill it.
func (o *Outbox) Try(ctx context.Context, batches []directory.Batch) (Result, error) {
	return o.put(ctx, batches, true)
}

func (o *Outbox) put(ctx context.Context, batches []directory.Batch, repeats bool) (Result, error) {
	done := make(chan struct{})
	r := &request{ended: func() { close(done) }}
	o.opts.Directory.ResolveParents(batches)
	parts := r.split(batches)
	if len(parts) == 0 {
		return r.Result, nil
	}
	if err := o.accept(parts, false); err != nil {
		return Result{}, err
	}
	select {
	case <-done:
	case <-ctx.Done():
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if r.left == 0 {
		return r.Result, r.err
	}
	o.counts.Held++
	if repeats {
		r.again = true
		o.withdraw(batches)
	}
	return Result{slices.Clone(r.Verdicts), r.Index}, ErrQueued
}

// Feed accepts what was read from a source that can be read again, and how far that was: the
// positions get into the log with the last of the batches. What is fed of one source is applied in
// order. Feed waits for room, and not for the log; ended is told what became of the batches, and must
// return at once.
func (o *Outbox) Feed(source string, read []directory.Position, batches []directory.Batch, ended func(error)) error {
	r := &request{again: true}
	r.ended = func() { ended(r.err) }
	if len(batches) == 0 { // one that says nothing takes the positions along
		batches = []directory.Batch{{Type: directory.Store}}
	}
	o.opts.Directory.ResolveParents(batches)
	parts := r.split(batches)
	for i := range parts {
		parts[i].stream = source
	}
	last := &parts[len(parts)-1]
	last.read, last.size = read, last.size+int64(len(read)*(len(source)+16))
	return o.accept(parts, true)
}

// split makes parts of the batches of a new request.
func (r *request) split(batches []directory.Batch) (parts []part) {
	r.Verdicts = make([]directory.Verdict, len(batches))
	for i, b := range batches {
		for _, b := range coordinator.SplitBatch(b, coordinator.PartSize) {
			size := int64(coordinator.EventsSize(&b))
			parts = append(parts, part{Batch: b, stream: b.Instance, size: size, of: r, nth: i})
		}
	}
	r.left = len(parts)
	return parts
}

// accept queues the parts of a request. If there is no room, it waits or refuses all of them.
func (o *Outbox) accept(parts []part, wait bool) error {
	size := int64(0)
	for i := range parts {
		size += parts[i].size
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	for !o.closed && o.bytes > 0 && o.bytes+size > o.opts.MaxBytes {
		if !wait {
			o.counts.Refused += uint64(len(parts[0].of.Verdicts))
			o.said.Log(o.opts.Logger.Error, "full",
				"cache events dropped: the event queue is full",
				"bytes", o.bytes, "limit", o.opts.MaxBytes)
			return ErrFull
		}
		o.changed.Wait()
	}
	if o.closed {
		return ErrClosed
	}
	o.bytes += size
	for _, p := range parts {
		s := o.streams[p.stream]
		if s == nil {
			s = &stream{name: p.stream}
			o.streams[s.name] = s
		}
		if len(s.waiting) == 0 && !s.flying {
			o.ready = append(o.ready, s)
		}
		s.waiting = append(s.waiting, p)
	}
	o.changed.Broadcast()
	return nil
}

// withdraw takes parts out of the queue whose senders will repeat them. Those that another one
// waits behind stay, since it would be applied before the repeat, which would then come too
// late. The caller holds Outbox.mu.
func (o *Outbox) withdraw(batches []directory.Batch) {
	for i := range batches {
		s := o.streams[batches[i].Instance]
		if s == nil {
			continue
		}
		n := len(s.waiting)
		for ; n > 0 && s.waiting[n-1].of.again; n-- {
			o.bytes -= s.waiting[n-1].size
		}
		clear(s.waiting[n:])
		if s.waiting = s.waiting[:n]; n == 0 && !s.flying {
			delete(o.streams, s.name)
			o.ready = slices.DeleteFunc(o.ready, func(other *stream) bool { return other == s })
		}
	}
	o.changed.Broadcast()
}

// Counts are what has happened to batches since the start.
type Counts struct {
	Refused uint64 `json:"batches_refused"` // because the queue was full
	Lost    uint64 `json:"batches_lost"`    // that were accepted, and given up
	Held    uint64 `json:"requests_held"`   // that were answered while the log did not have all of their batches
	Retries uint64 `json:"retries"`         // attempts that failed and were repeated
}

// Stats describe the queue at one moment.
type Stats struct {
	Counts
	Bytes     int64         `json:"bytes"`
	MaxBytes  int64         `json:"max_bytes"`
	Instances int           `json:"servers"` // with batches in the queue
	Waiting   time.Duration `json:"-"`       // since the first attempt at the oldest entry that is in flight
}

// Stats returns the current ones.
func (o *Outbox) Stats() Stats {
	o.mu.Lock()
	defer o.mu.Unlock()
	f := Stats{Counts: o.counts, Bytes: o.bytes, MaxBytes: o.opts.MaxBytes, Instances: len(o.streams)}
	if len(o.flights) > 0 {
		f.Waiting = time.Since(o.flights[0].began)
	}
	return f
}
