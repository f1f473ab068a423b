package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// simLoad is the clients of a simCluster: a writer and a reader for each replica, and optionally operations on the
// leader. They check every response against what was acknowledged earlier.
type simLoad struct {
	c       *simCluster
	writers []*simWriter
	readers []*simReader

	mu         sync.Mutex
	operations map[string]registry.EventState // the last acknowledged state, by operation ID

	slowdown time.Duration // multiplies the clients' pauses
	stopping chan struct{} // nil while nothing runs
	running  sync.WaitGroup
}

// Pauses of the clients in virtual time.
const (
	writePause     = 40 * time.Millisecond
	readPause      = 60 * time.Millisecond
	operationPause = 80 * time.Millisecond
)

func (s *simLoad) init(c *simCluster, seed uint64) {
	s.c = c
	s.slowdown = quickOrLong[time.Duration](3, 1)
	s.operations = map[string]registry.EventState{}
	for i := range 3 {
		s.writers = append(s.writers, newSimWriter(c, i, seed))
		s.addReader()
	}
}

// addReader adds a reader for the next replica.
func (s *simLoad) addReader() {
	i := len(s.readers)
	s.readers = append(s.readers,
		&simReader{c: s.c, home: i, rand: rand.New(rand.NewPCG(s.c.opts.seed, 200+uint64(i)))})
}

// start runs the clients in the background until stop is called.
func (s *simLoad) start() {
	stopping := make(chan struct{})
	s.stopping = stopping
	for _, w := range s.writers {
		s.running.Go(func() { w.run(stopping) })
	}
	for _, r := range s.readers {
		s.running.Go(func() { r.run(stopping) })
	}
}

// stop stops the clients, and waits until their pending writes are acknowledged.
func (s *simLoad) stop() {
	if s.stopping != nil {
		close(s.stopping)
		s.running.Wait()
		s.stopping = nil
	}
}

// simWriter models a worker that admits and evicts keys. It sends one numbered batch at a time, and retries it until it
// is acknowledged.
type simWriter struct {
	c       *simCluster
	home    int // index of its preferred replica
	rand    *rand.Rand
	session registry.SessionID
	stream  registry.StreamRef

	mu      sync.Mutex
	number  uint64                // of the last acknowledged batch
	nextSeq int64                 // sequence number of the next admit or evict
	keys    map[registry.Key]bool // the keys that the worker holds after that batch
}

// simKeys is how many different keys a writer admits and evicts.
const simKeys = 48

func newSimWriter(c *simCluster, i int, seed uint64) *simWriter {
	w := &simWriter{
		c: c, home: i, rand: rand.New(rand.NewPCG(seed, 100+uint64(i))),
		stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: fmt.Sprintf("vllm-%d", i), Worker: 0},
			Location: "LocalCPUBackend"},
		keys: map[registry.Key]bool{},
	}
	w.session[0] = byte(i + 1)
	w.session[15] = 0xee // The sessions that tests create by hand end with 0.
	return w
}

// key returns one of the writer's simKeys keys. No two writers share a key.
func (w *simWriter) key(i int) registry.Key { return registry.Key(w.home*1000 + i) }

func (w *simWriter) run(stopping <-chan struct{}) {
	for {
		select {
		case <-stopping:
			return
		case <-time.After(time.Duration(w.rand.Int64N(int64(writePause * w.c.load.slowdown)))):
		}
		w.write()
	}
}

// randomOps returns up to 12 random keys, a bitmap that marks a third of them as evicts, and the keys that the worker
// holds afterwards.
func (w *simWriter) randomOps() (keys []registry.Key, evict registry.Bitmap, after map[registry.Key]bool) {
	keys = make([]registry.Key, 1+w.rand.IntN(12))
	evict = make(registry.Bitmap, 2)
	after = maps.Clone(w.keys)
	for i := range keys {
		keys[i] = w.key(w.rand.IntN(simKeys))
		if w.rand.IntN(3) == 0 {
			evict[i/8] |= 1 << (i % 8)
			delete(after, keys[i])
		} else {
			after[keys[i]] = true
		}
	}
	return keys, evict, after
}

// write sends one batch and waits for its acknowledgement.
func (w *simWriter) write() (a Applied) {
	number := w.number + 1
	keys, evict, after := w.randomOps()
	at := now()
	b := fsm.NewBatch(w.session)
	if number == 1 {
		b.Register(registry.Registration{WorkerRef: w.stream.WorkerRef, IP: "10.0.0.1", Port: 9000, At: at})
	}
	record := b.Ops(registry.Ops{Stream: w.stream, Keys: keys, Evict: evict, First: w.nextSeq, Numbered: true, At: at})
	a, node := w.submit(func() []byte { return b.Encode(number, at) })
	if a.Index == 0 {
		return a // submit has already failed the test.
	}
	res, ok := a.Result.(fsm.BatchResult)
	if !ok {
		w.c.history.failf("%s: batch %d of writer %d: got result %v, want a BatchResult",
			node, number, w.home, a.Result)
	} else if !res.Duplicate {
		if ops := res.Records[record].Ops; ops != (registry.OpsResult{}) {
			w.c.history.failf("%s: batch %d of writer %d: got %+v, want no gap and no overlap",
				node, number, w.home, ops)
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.number = number
	w.nextSeq += int64(len(keys))
	w.keys = after
	return a
}

// submit retries an entry until it is acknowledged, and moves on to the next replica after three attempts. After a
// minute, it fails the test and returns zero values.
func (w *simWriter) submit(entry func() []byte) (a Applied, nodeID string) {
	begin := time.Now()
	var err error
	for try := 0; time.Since(begin) < time.Minute; try++ {
		all := w.c.replicas()
		r := all[(w.home+try/3)%len(all)]
		if node := r.node(); node != nil {
			ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
			a, err = node.Submit(ctx, entry())
			cancel()
			if err == nil && !node.hasExited() {
				w.c.history.recordAck(r.id, entry(), a)
				return a, r.id
			}
			if err != nil && !retryable(err) {
				w.c.history.failf("Submit on %s: got %v, want success or a retryable error", r.id, err)
			}
			w.c.history.count(func(c *historyStats) { c.retried++ })
		}
		time.Sleep(time.Duration(10+w.rand.IntN(50)) * time.Millisecond)
	}
	w.c.history.failf("writer %d: got errors for a minute, most recently %v, want success\n%s",
		w.home, err, w.c.describe())
	return Applied{}, ""
}

// retryable reports whether a client may retry an idempotent request after err.
func retryable(err error) bool {
	for _, e := range []error{
		ErrNotLeader, ErrNoLeader, ErrUnknownOutcome, ErrStopped, ErrBusy, context.DeadlineExceeded,
	} {
		if errors.Is(err, e) {
			return true
		}
	}
	return false
}

// progress is the acknowledged position in a writer's stream.
type progress struct {
	stream  registry.StreamRef
	nextSeq int64
}

func (s *simLoad) progress() []progress {
	var out []progress
	for _, w := range s.writers {
		w.mu.Lock()
		if w.number > 0 {
			out = append(out, progress{w.stream, w.nextSeq})
		}
		w.mu.Unlock()
	}
	return out
}

// verify checks that a replica has exactly the acknowledged keys and operations. The load must be stopped.
func (s *simLoad) verify(node *simNode) {
	reg := node.state.Registry()
	for _, w := range s.writers {
		if w.number == 0 {
			continue
		}
		loc, ok := locationInfo(reg, w.stream)
		if !ok || loc.NextSeq != w.nextSeq || loc.Keys != int64(len(w.keys)) || loc.Gaps != 0 || loc.Lossy {
			s.c.history.failf("%s: writer %d: got %+v, want %d keys and no gaps up to sequence number %d",
				node.NodeID(), w.home, loc, len(w.keys), w.nextSeq-1)
		}
		for i := range simKeys {
			k := w.key(i)
			if held := slices.Contains(reg.Holders(k), w.stream); held != w.keys[k] {
				s.c.history.failf("%s: key %d of writer %d: got present %t, want %t", node.NodeID(), k, w.home,
					held, w.keys[k])
			}
		}
	}
	s.verifyOperations(node)
}

func locationInfo(reg *registry.Registry, s registry.StreamRef) (registry.LocationInfo, bool) {
	info, _ := reg.Worker(s.WorkerRef)
	for _, loc := range info.Locations {
		if loc.Location == s.Location {
			return loc, true
		}
	}
	return registry.LocationInfo{}, false
}

// runOperations is a leader task that creates, starts and finishes one operation after another. The registry calls them
// events.
func (s *simLoad) runOperations(ctx context.Context, node *simNode, term uint64) error {
	for i := 0; ; i++ {
		id := fmt.Sprintf("Clear-%d-%s-%d", term, node.replica.id, i)
		worker := s.writers[i%len(s.writers)].stream.WorkerRef
		steps := []struct {
			state registry.EventState
			entry []byte
		}{
			{registry.EventPending, fsm.EncodeCreateEvent(registry.EventCreate{ID: id, Kind: registry.CommandClear,
				Source: registry.Target{Instance: worker.Instance}, Term: term, At: now()})},
			{registry.EventRunning, fsm.EncodeRunEvent(registry.EventRun{ID: id, Term: term,
				Workers: []registry.WorkerRef{worker}, At: now()})},
			{registry.EventDone,
				fsm.EncodeFinishEvent(registry.EventFinish{ID: id, Term: term, State: registry.EventDone, At: now()})},
		}
		for _, step := range steps {
			select {
			case <-ctx.Done():
				return nil
			case <-time.After(operationPause * s.slowdown):
			}
			a, err := node.Propose(ctx, step.entry)
			if err != nil || node.hasExited() {
				if ctx.Err() == nil && err != nil && !retryable(err) {
					s.c.history.failf("%s: operation %s, step %s: got %v, want success or a retryable error",
						node.replica.id, id, step.state, err)
				}
				<-ctx.Done() // The next leader finalizes the operation.
				return nil
			}
			if result, refused := a.Result.(error); refused {
				s.c.history.failf("%s: operation %s, step %s: got result %v, want success",
					node.replica.id, id, step.state, result)
			}
			s.c.history.recordAck(node.replica.id, step.entry, a)
			s.mu.Lock()
			s.operations[id] = step.state
			s.mu.Unlock()
			s.c.history.count(func(c *historyStats) { c.operationSteps++ })
		}
	}
}

// verifyOperations checks that a replica has every acknowledged step of each operation, and that no operation of an
// earlier term is still open. It then forgets the finished ones.
func (s *simLoad) verifyOperations(node *simNode) {
	s.mu.Lock()
	operations, acked := maps.Clone(s.operations), s.c.history.ackedIndex()
	s.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), catchUpLimit)
	defer cancel()
	if err := node.state.WaitApplied(ctx, acked); err != nil {
		s.c.history.failf("%s: got applied index %d, want %d: %v", node.NodeID(), node.state.Applied(), acked, err)
		return
	}
	reg := node.state.Registry()
	term, _ := reg.Term()
	for id, state := range operations {
		e, ok := reg.Event(id)
		switch {
		case !ok:
			s.c.history.failf("%s: operation %s: got not found, want %s", node.NodeID(), id, state)
		case state == registry.EventDone && e.State != registry.EventDone,
			state == registry.EventRunning && e.State == registry.EventPending:
			s.c.history.failf("%s: operation %s: got %s, want at least %s", node.id, id, e.State, state)
		case e.Term < term && !e.State.Final():
			s.c.history.failf("%s: operation %s of term %d: got %s in term %d, want a final state",
				node.NodeID(), id, e.Term, e.State, term)
		}
		if e.State.Final() {
			s.mu.Lock()
			delete(s.operations, id)
			s.mu.Unlock()
			s.c.history.count(func(c *historyStats) { c.finishedOperations++ })
		}
	}
}

// simReader reads from one replica at all consistency levels, and checks their guarantees.
type simReader struct {
	c    *simCluster
	home int // index of the replica
	rand *rand.Rand
}

func (r *simReader) run(stopping <-chan struct{}) {
	for {
		select {
		case <-stopping:
			return
		case <-time.After(time.Duration(r.rand.Int64N(int64(readPause * r.c.load.slowdown)))):
		}
		all := r.c.replicas()
		node := all[r.home%len(all)].node()
		if node == nil {
			continue
		}
		r.c.checkRead(node, Read{}, time.Second)
		if r.rand.IntN(3) == 0 {
			bound := time.Duration(1+r.rand.IntN(1000)) * time.Millisecond
			r.c.checkRead(node, Read{Consistency: Bounded, MaxStaleness: bound}, 500*time.Millisecond)
		}
		r.c.checkLinearizableRead(node)
	}
}

// checkLinearizableRead checks that a linearizable read sees every write that was acknowledged before it began.
func (c *simCluster) checkLinearizableRead(node *simNode) {
	acked, written := c.history.ackedIndex(), c.load.progress()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	f, err := node.Read(ctx, Read{Consistency: Linearizable})
	if node.hasExited() {
		return
	}
	if err != nil {
		isTransientError := errors.Is(err, ErrStale) || retryable(err)
		if !isTransientError || errors.Is(err, ErrNotLeader) {
			c.history.failf("%s: linearizable read: got %v, want success or a transient error", node.NodeID(), err)
		}
		c.history.count(func(s *historyStats) { s.refusedReads++ })
		return
	}
	reg := node.state.Registry()
	if f.Index < acked || node.state.Applied() < f.Index {
		c.history.failf("%s: linearizable read: got index %d (applied %d), want at least %d", node.NodeID(),
			f.Index, node.state.Applied(), acked)
	}
	for _, p := range written {
		if loc, _ := locationInfo(reg, p.stream); loc.NextSeq < p.nextSeq {
			c.history.failf("%s: linearizable read of %v: got sequence number %d, want at least %d", node.NodeID(),
				p.stream, loc.NextSeq, p.nextSeq)
		}
	}
	c.history.count(func(s *historyStats) { s.linearizableReads++ })
}

// checkRead checks a stale or bounded read. Its index never decreases, its staleness is within the bound, and it
// includes every entry that was committed longer ago than that staleness.
func (c *simCluster) checkRead(node *simNode, read Read, timeout time.Duration) {
	begin, before := time.Now(), node.replica.lastReadIndex.Load()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	f, err := node.Read(ctx, read)
	if node.hasExited() {
		return
	}
	bounded := read.Consistency == Bounded
	if err != nil {
		isTransientError := errors.Is(err, ErrStale) || retryable(err)
		isExcused := bounded && isTransientError
		if !errors.Is(err, ErrStopped) && !errors.Is(err, ErrStarting) && !isExcused {
			c.history.failf("%s: read %+v: got %v, want success or a transient error", node.NodeID(), read, err)
		}
		return
	}
	if f.Index < before {
		c.history.failf("%s: read %+v: got index %d, want at least %d as in an earlier read",
			node.NodeID(), read, f.Index, before)
	}
	storeMax(&node.replica.lastReadIndex, f.Index)
	c.history.count(func(s *historyStats) {
		switch {
		case bounded:
			s.boundedReads++
		case f.Staleness != StalenessUnknown:
			s.knownStalenessReads++
			s.maxStaleness = max(s.maxStaleness, f.Staleness)
			fallthrough
		default:
			s.staleReads++
		}
	})
	if bounded && f.Staleness > read.MaxStaleness {
		c.history.failf("%s: read %+v: got staleness %v, want it within the bound", node.NodeID(), read, f.Staleness)
	}
	if f.Staleness == StalenessUnknown {
		return
	}
	if want := c.history.appliedBefore(begin.Add(-f.Staleness)); f.Index < want {
		c.history.failf("%s: read %+v: got staleness %v at index %d, want at least index %d for that staleness",
			node.NodeID(), read, f.Staleness, f.Index, want)
	}
	if f.Index > node.state.Applied() {
		c.history.failf("%s: read %+v: got index %d, want at most the applied index %d",
			node.NodeID(), read, f.Index, node.state.Applied())
	}
}
