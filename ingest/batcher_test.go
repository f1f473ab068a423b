package ingest

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// runBatcher runs a batcher on log until the test ends.
func runBatcher(t testing.TB, log *memlog.Log, configure func(*Options)) *batcher {
	o := Options{Submitter: log, State: log, Session: newSession()}.withDefaults()
	if configure != nil {
		configure(&o)
	}
	q := newBatcher(o, newCounters())
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		q.run(ctx)
	}()
	t.Cleanup(func() {
		cancel()
		<-done
	})
	return q
}

func registerRecord(b *fsm.Batch) int {
	return b.Register(registry.Registration{WorkerRef: workerRef("i"), IP: "10.0.0.1", Port: 1, At: 1})
}

// admitRecord returns a record with sequence number seq, which admits a key of its own.
func admitRecord(seq int64) func(*fsm.Batch) int { return admitRecordAt("L", seq) }

func admitRecordAt(location string, seq int64) func(*fsm.Batch) int {
	return func(b *fsm.Batch) int {
		return b.Ops(registry.Ops{Stream: registry.StreamRef{WorkerRef: workerRef("i"), Location: location},
			Keys: []registry.Key{registry.Key(seq + 1)}, First: seq, Numbered: true, At: 1})
	}
}

// addAndWait adds a record and waits for its outcome.
func addAndWait(t testing.TB, q *batcher, record func(*fsm.Batch) int) outcome {
	t.Helper()
	outcomes := make(chan outcome, 1)
	if err := q.add(priorityEvent, 1, record, func(o outcome) { outcomes <- o }); err != nil {
		t.Fatal(err)
	}
	select {
	case o := <-outcomes:
		return o
	case <-time.After(waitTimeout):
		t.Fatal("timed out waiting for the record's outcome")
		return outcome{}
	}
}

// TestBatcher_ProposesImmediatelyWhenIdle tests that an idle batcher does not wait for more records.
func TestBatcher_ProposesImmediatelyWhenIdle(t *testing.T) {
	log := memlog.New()
	q := runBatcher(t, log, nil)
	if o := addAndWait(t, q, registerRecord); o.Err != nil || o.Result.Register.Known {
		t.Fatalf("got outcome %+v, want a new registration", o)
	}
	if o := addAndWait(t, q, registerRecord); o.Err != nil || !o.Result.Register.Known {
		t.Fatalf("got outcome %+v, want a known registration", o)
	}
	if n := log.Len(); n != 2 {
		t.Errorf("got %d entries, want 2, one per record", n)
	}
}

// TestBatcher_BatchesWhileProposalInFlight tests that all records that arrive during a proposal form the next batch.
func TestBatcher_BatchesWhileProposalInFlight(t *testing.T) {
	log := memlog.New()
	proposed, resume := log.Hold()
	q := runBatcher(t, log, nil)
	testutil.Must(t, q.add(priorityEvent, 0, registerRecord, nil))
	<-proposed
	for seq := range int64(100) {
		testutil.Must(t, q.add(priorityEvent, 1, admitRecord(seq), nil))
	}
	outcomes := make(chan outcome, 1)
	q.barrier(func(o outcome) { outcomes <- o })
	resume()
	if o := <-outcomes; o.Err != nil {
		t.Fatal(o.Err)
	}
	if n := log.Len(); n != 2 {
		t.Errorf("got %d entries, want 2: the first record, and then all others", n)
	}
	info, _ := log.Registry().Worker(workerRef("i"))
	if info.Keys != 100 || info.Locations[0].Gaps != 0 {
		t.Errorf("got %d keys, %d gaps, want 100 and 0", info.Keys, info.Locations[0].Gaps)
	}
}

// TestBatcher_FlushOnSize tests that a batch ends with the first record that takes it past MaxBatch.
func TestBatcher_FlushOnSize(t *testing.T) {
	log := memlog.New()
	proposed, resume := log.Hold()
	const limit = 4 << 10
	q := runBatcher(t, log, func(o *Options) { o.MaxBatch = limit })
	testutil.Must(t, q.add(priorityEvent, 0, registerRecord, nil))
	<-proposed
	for i := range int64(50) {
		testutil.Must(t, q.add(priorityEvent, 100, func(b *fsm.Batch) int {
			return b.Ops(registry.Ops{Stream: registry.StreamRef{WorkerRef: workerRef("i"), Location: "L"},
				Keys: make([]registry.Key, 100), First: 100 * i, Numbered: true, At: 1})
		}, nil))
	}
	resume()
	eventually(t, "queue is empty", func() bool { n, _, _ := q.queueStats(); return n == 0 })
	if len(log.Entries()) < 10 {
		t.Errorf("got %d entries for 40 KB, want about ten", len(log.Entries()))
	}
	for i, e := range log.Entries() {
		if len(e) > limit+1000 {
			t.Errorf("entry %d: got %d bytes, want at most one record more than %d", i, len(e), limit)
		}
	}
}

// TestBatcher_BlocksWhenQueueIsFull tests that adding an event blocks at MaxQueue, whereas requests use a reserve and
// are rejected once that is full.
func TestBatcher_BlocksWhenQueueIsFull(t *testing.T) {
	log := memlog.New()
	proposed, resume := log.Hold()
	q := runBatcher(t, log, func(o *Options) { o.MaxBatch, o.MaxQueue = 4<<10, 16<<10 })
	testutil.Must(t, q.add(priorityEvent, 0, registerRecord, nil))
	<-proposed

	var accepted atomic.Int64
	var adding sync.WaitGroup
	adding.Go(func() {
		for seq := range int64(2000) {
			if err := q.add(priorityEvent, 1, admitRecord(seq), nil); err != nil {
				t.Errorf("add %d: %v", seq, err)
				return
			}
			accepted.Add(1)
		}
	})
	eventually(t, "add blocks", func() bool { return q.stats.get().Blocked > 0 })
	if n, outstanding, _ := q.queueStats(); n < 16<<10 || n > 17<<10 || outstanding != 1 {
		t.Errorf("got %d bytes queued, %d outstanding, want about %d and 1", n, outstanding, 16<<10)
	}
	if accepted.Load() == 2000 {
		t.Error("all 2000 events were accepted, want add to block")
	}
	var err error
	for i := 0; i < 1000 && err == nil; i++ {
		err = q.add(priorityRequest, 0, registerRecord, nil)
		if err != nil && i == 0 {
			t.Errorf("first request: got %v, want it to fit in the reserve", err)
		}
	}
	if !errors.Is(err, errQueueFull) {
		t.Errorf("beyond the reserve: got %v, want %v", err, errQueueFull)
	}

	resume()
	adding.Wait()
	eventually(t, "queue is empty", func() bool { n, _, _ := q.queueStats(); return n == 0 })
}

// TestBatcher_CountsWaitersInQueueSize tests that the memory of waiting callbacks counts toward MaxQueue, even if their
// records are tiny or, for barriers, absent.
func TestBatcher_CountsWaitersInQueueSize(t *testing.T) {
	const (
		maxQueue       = 64 << 10
		requestReserve = maxQueue / 16 // see priorityRequest
		maxWaiters     = (maxQueue + requestReserve) / waiterBytes
	)
	for name, fill := range map[string]func(*batcher) int{
		"registrations": func(q *batcher) (kept int) {
			for q.add(priorityRequest, 0, registerRecord, func(outcome) {}) == nil {
				kept++
			}
			return kept
		},
		"barriers": func(q *batcher) int {
			var outcomes atomic.Int64
			for range 2 * maxWaiters {
				q.barrier(func(outcome) { outcomes.Add(1) })
			}
			return 2*maxWaiters - int(outcomes.Load())
		},
	} {
		t.Run(name, func(t *testing.T) {
			log := memlog.New()
			proposed, resume := log.Hold()
			q := runBatcher(t, log, func(o *Options) { o.MaxBatch, o.MaxQueue = 4<<10, maxQueue })
			testutil.Must(t, q.add(priorityRequest, 0, registerRecord, nil))
			<-proposed
			if kept := fill(q); kept == 0 || kept > maxWaiters {
				t.Errorf("got %d waiters in a queue of %d bytes, want 1 to %d", kept, maxQueue, maxWaiters)
			}
			if n, _, _ := q.queueStats(); n < maxQueue || n > waiterBytes*(maxWaiters+2) {
				t.Errorf("got %d bytes counted, want about %d", n, waiterBytes*maxWaiters)
			}
			resume()
			eventually(t, "queue is empty", func() bool { n, _, _ := q.queueStats(); return n == 0 })
		})
	}
}

// TestBatcher_DropsBatchOnPermanentError tests that a batch that the log can never accept is counted as lost, and does
// not block later batches.
func TestBatcher_DropsBatchOnPermanentError(t *testing.T) {
	for i, wantErr := range []error{cluster.ErrTooLarge, cluster.ErrInvalid} {
		log := memlog.New()
		q := runBatcher(t, log, nil)
		addAndWait(t, q, registerRecord)
		log.SetFault(memlog.Refuse(wantErr))
		if o := addAndWait(t, q, admitRecord(0)); !errors.Is(o.Err, wantErr) {
			t.Fatalf("%d: got outcome %v, want %v", i, o.Err, wantErr)
		}
		log.SetFault(nil)
		if o := addAndWait(t, q, admitRecord(1)); o.Err != nil {
			t.Fatal(o.Err)
		}
		if got := q.stats.get().LostOperations; got != 1 {
			t.Errorf("got %d operations counted as lost, want 1", got)
		}
	}
}

// TestBatcher_RejectsOversizedRecord tests that a record that fits in no entry is rejected without affecting later
// records.
func TestBatcher_RejectsOversizedRecord(t *testing.T) {
	q := runBatcher(t, memlog.New(), nil)
	name := strings.Repeat("x", fsm.MaxName+1)
	if err := q.add(priorityEvent, 1, admitRecordAt(name, 0), nil); !errors.Is(err, errTooLarge) {
		t.Fatalf("a name of %d bytes: got %v, want %v", len(name), err, errTooLarge)
	}
	if o := addAndWait(t, q, registerRecord); o.Err != nil {
		t.Fatal(o.Err)
	}
}

// TestBatcher_RetriesIdenticalEntry tests that a failed proposal is retried with the same bytes, and takes effect once.
func TestBatcher_RetriesIdenticalEntry(t *testing.T) {
	for _, tt := range []struct {
		name      string
		apply     bool
		err       error
		duplicate bool
	}{
		{name: "no leader", err: cluster.ErrNoLeader},
		{name: "not leader", err: &cluster.NotLeaderError{}},
		{name: "unknown, was not applied", err: cluster.ErrUnknownOutcome},
		{name: "unknown, was applied", apply: true, err: cluster.ErrUnknownOutcome, duplicate: true},
		{name: "some other error", err: errors.New("disk on fire")},
	} {
		t.Run(tt.name, func(t *testing.T) {
			log := memlog.New()
			q := runBatcher(t, log, nil)
			addAndWait(t, q, registerRecord)
			var attempts [][]byte
			log.SetFault(func(_ context.Context, e []byte) (bool, error) {
				attempts = append(attempts, e)
				if len(attempts) < 4 {
					return tt.apply, tt.err
				}
				return true, nil
			})
			o := addAndWait(t, q, admitRecord(0))
			if o.Err != nil || o.Duplicate != tt.duplicate {
				t.Fatalf("got outcome %+v, want no error and duplicate %v", o, tt.duplicate)
			}
			for i, e := range attempts {
				if string(e) != string(attempts[0]) {
					t.Fatalf("attempt %d: entry = %x, want %x", i+1, e, attempts[0])
				}
			}
			info, _ := log.Registry().Worker(workerRef("i"))
			if info.Keys != 1 || info.Locations[0].NextSeq != 1 || info.Locations[0].Gaps != 0 {
				t.Errorf("got stream %+v, want one key, applied once", info.Locations[0])
			}
		})
	}
}

// TestBatcher_CloseDrainsAndCancelAborts tests that a closed batcher still commits its queued records, whereas a
// canceled one fails them.
func TestBatcher_CloseDrainsAndCancelAborts(t *testing.T) {
	log := memlog.New()
	proposed, resume := log.Hold()
	o := Options{Submitter: log, State: log, Session: newSession()}.withDefaults()
	q := newBatcher(o, newCounters())
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	ended := make(chan struct{})
	go func() { defer close(ended); q.run(ctx) }()
	testutil.Must(t, q.add(priorityEvent, 0, registerRecord, nil))
	<-proposed
	testutil.Must(t, q.add(priorityEvent, 1, admitRecord(0), nil))
	q.close()
	if err := q.add(priorityEvent, 1, admitRecord(1), nil); !errors.Is(err, errClosed) {
		t.Errorf("add after close: got %v, want %v", err, errClosed)
	}

	resume()
	<-ended
	if info, _ := log.Registry().Worker(workerRef("i")); info.Keys != 1 {
		t.Errorf("got %d keys after draining, want 1", info.Keys)
	}

	q = newBatcher(o, newCounters())
	proposed, _ = log.Hold()
	outcomes := make(chan outcome, 2)
	testutil.Must(t, q.add(priorityEvent, 1, admitRecord(1), func(o outcome) { outcomes <- o }))
	ctx, cancel = context.WithCancel(context.Background())
	ended = make(chan struct{})
	go func() { defer close(ended); q.run(ctx) }()
	<-proposed
	testutil.Must(t, q.add(priorityEvent, 1, admitRecord(2), func(o outcome) { outcomes <- o }))
	cancel()
	<-ended
	for range 2 {
		if o := <-outcomes; o.Err == nil {
			t.Error("outcome after cancel: got no error, want one")
		}
	}
}

// TestBatcher_ExactlyOnceInOrder tests that every operation is applied once and in order, however the proposals fail.
// The registry would count a duplicate or a reordering as a gap.
func TestBatcher_ExactlyOnceInOrder(t *testing.T) {
	checkInVirtualTime(t, func(t *rapid.T) {
		log := memlog.New()
		faults := rapid.SliceOfN(rapid.IntRange(0, 9), 0, 60).Draw(t, "faults")
		attempt := 0
		log.SetFault(func(context.Context, []byte) (bool, error) {
			attempt++
			if attempt > len(faults) {
				return true, nil
			}
			switch faults[attempt-1] {
			case 0:
				return false, cluster.ErrNoLeader
			case 1:
				return false, cluster.ErrUnknownOutcome
			case 2:
				return true, cluster.ErrUnknownOutcome
			default:
				return true, nil
			}
		})
		o := Options{Submitter: log, State: log, Session: newSession(),
			MaxBatch: 4 << 10, MaxQueue: 16 << 10}.withDefaults()
		q := newBatcher(o, newCounters())
		ended := make(chan struct{})
		go func() { defer close(ended); q.run(context.Background()) }()

		if err := q.add(priorityEvent, 0, registerRecord, nil); err != nil {
			t.Fatal(err)
		}
		opsPerStream := rapid.IntRange(1, 150).Draw(t, "operations")
		var outcomes atomic.Int64
		var adding sync.WaitGroup
		for stream := range 3 {
			adding.Go(func() {
				for seq := range int64(opsPerStream) {
					priority := priorityEvent // blocks while the queue is full
					if seq%3 == 0 {
						priority = priorityRegistration // uses the reserve
					}
					if err := q.add(priority, 1, admitRecordAt(fmt.Sprint(stream), seq),
						func(outcome) { outcomes.Add(1) }); err != nil {
						t.Errorf("stream %d operation %d: %v", stream, seq, err)
					}
				}
			})
		}
		adding.Wait()
		q.close()
		<-ended
		info, _ := log.Registry().Worker(workerRef("i"))
		if outcomes.Load() != int64(3*opsPerStream) || len(info.Locations) != 3 {
			t.Fatalf("got %d outcomes and %d streams, want %d and 3",
				outcomes.Load(), len(info.Locations), 3*opsPerStream)
		}
		for _, l := range info.Locations {
			if l.Gaps != 0 || l.NextSeq != int64(opsPerStream) || l.Keys != int64(opsPerStream) {
				t.Fatalf("got stream %+v, want %d operations without a gap", l, opsPerStream)
			}
		}
		if n, _, _ := q.queueStats(); n != 0 {
			t.Fatalf("queued bytes = %d, want 0", n)
		}
	})
}
