package registry

import (
	"fmt"
	"sync"
	"testing"
)

// TestRegistry_ConcurrentReads tests that readers always find an instance's whole prompt while the writer adds and
// removes other workers and replaces that instance's keys in full syncs.
//
//test:race gate
func TestRegistry_ConcurrentReads(t *testing.T) {
	reg := New(Options{Shards: 4})
	peer := "h:1"
	steady := WorkerRef{"steady", 0}
	prompt := keyRange(1, 64)
	reg.Register(Registration{WorkerRef: steady, PeerInitURL: &peer})
	admit(reg, steady, CPULocation, prompt)

	done := make(chan struct{})
	var readers sync.WaitGroup
	startReader := func(check func() error) {
		readers.Go(func() {
			for {
				if err := check(); err != nil {
					t.Error(err)
					return
				}
				select {
				case <-done:
					return
				default:
				}
			}
		})
	}
	defer readers.Wait()
	defer close(done)
	startReader(func() error {
		for _, h := range lookup(reg, "", prompt) {
			if h.Instance == steady.Instance {
				if h.Chunks != len(prompt) || h.Location != CPULocation {
					return fmt.Errorf("lookup: got %+v, want all %d chunks", h, len(prompt))
				}
				return nil
			}
		}
		return fmt.Errorf("lookup: got no hit for %v, want one", steady)
	})
	startReader(func() error {
		hit, ok := reg.P2PLookup(WorkerRef{"requester", 0}, prompt)
		if want := (P2PHit{"steady", CPULocation, len(prompt), peer}); !ok || hit != want {
			return fmt.Errorf("P2PLookup() = %+v, want %+v", hit, want)
		}
		return nil
	})
	startReader(func() error {
		var keys int64
		for _, i := range reg.Instances() {
			keys += i.Keys
		}
		if keys < int64(len(prompt)) {
			return fmt.Errorf("got %d keys in all instances, want at least %d", keys, len(prompt))
		}
		// These calls are for the race detector.
		reg.Totals()
		reg.Digest()
		reg.Holders(1)
		reg.SyncStatus(steady, "s", 1)
		reg.Events(EventFilter{}, 3)
		return nil
	})

	for round := range 60 {
		at := Micros(round)
		for i := range 6 { // Other workers come and go, and reuse each other's slots.
			ref := WorkerRef{fmt.Sprintf("other-%d", (round+i)%9), int64(i % 2)}
			reg.Register(Registration{WorkerRef: ref, At: at})
			admit(reg, ref, CPULocation, keyRange(1, 10*i))
			admit(reg, ref, "disk", keyRange(20, 30))
			if i%3 == 0 {
				reg.Deregister(ref, 0)
			}
		}
		stream, id := StreamRef{steady, CPULocation}, fmt.Sprint(round)
		reg.SyncStart(SyncStart{Stream: stream, SyncID: id, BatchCount: 2, TotalKeys: 64, At: at})
		reg.SyncBatch(SyncBatch{Stream: stream, SyncID: id, BatchID: 0, Keys: prompt[:32]})
		admit(reg, steady, CPULocation, keyRange(100+round, 110+round))
		reg.SyncBatch(SyncBatch{Stream: stream, SyncID: id, BatchID: 1, Keys: prompt[32:]})
		if res := reg.SyncEnd(SyncEnd{Stream: stream, SyncID: id, At: at}); !res.Complete {
			t.Fatalf("sync %d: Complete = false, want true", round)
		}
		event := fmt.Sprint("e", round)
		reg.CreateEvent(EventCreate{ID: event, Kind: CommandClear, At: at})
		if err := reg.FinishEvent(EventFinish{ID: event, State: EventDone, At: at}); err != nil {
			t.Fatal(err)
		}
		s := reg.Snapshot()
		reg.ApplyLivenessReport(LivenessReport{At: at,
			LastSeen: []LastSeen{{WorkerRef: steady, Any: at, Heartbeat: at}}})
		reg.Sweep(64)
		s.Release()
	}
}

// TestSnapshot_IgnoresConcurrentWrites tests that a snapshot keeps the state from when it was taken, even if the
// registry changes while it is read.
//
//test:race gate
func TestSnapshot_IgnoresConcurrentWrites(t *testing.T) {
	reg := New(Options{Shards: 4})
	for i := range 8 {
		ref := WorkerRef{fmt.Sprint(i), 0}
		reg.Register(Registration{WorkerRef: ref, At: 1})
		admit(reg, ref, CPULocation, keyRange(i, i+200))
	}
	stream := StreamRef{WorkerRef{"3", 0}, CPULocation}
	reg.SyncStart(SyncStart{Stream: stream, SyncID: "s", BatchCount: 2})
	reg.SyncBatch(SyncBatch{Stream: stream, SyncID: "s", Keys: keyRange(500, 600)})
	want := reg.Digest()
	s := reg.Snapshot()
	defer s.Release()

	loaded := make(chan *Registry, 1)
	failed := make(chan error, 1)
	go func() {
		l, err := NewLoader(s.State(), Options{})
		for i := 0; err == nil && i < s.Shards(); i++ {
			s.Shard(i, func(k Key, holders []uint32) {
				if err == nil {
					err = l.Add(k, holders)
				}
			})
		}
		if err != nil {
			failed <- err
			return
		}
		r, err := l.Finish()
		if err != nil {
			failed <- err
			return
		}
		loaded <- r
	}()
	for round := range 50 {
		for i := range 8 {
			ref := WorkerRef{fmt.Sprint(i), 0}
			if (round+i)%5 == 0 {
				reg.Register(Registration{WorkerRef: ref, At: 2})
			}
			admit(reg, ref, CPULocation, keyRange(round*10, round*10+50))
		}
		reg.SyncBatch(SyncBatch{Stream: stream, SyncID: "s", BatchID: 1})
		reg.SyncEnd(SyncEnd{Stream: stream, SyncID: "s"})
		reg.Sweep(1000)
	}
	select {
	case err := <-failed:
		t.Fatal(err)
	case r := <-loaded:
		if got := r.Digest(); got != want || s.Digest() != want {
			t.Errorf("loaded digest = %v, snapshot digest = %v, want both %v", got, s.Digest(), want)
		}
	}
	if reg.Digest() == want {
		t.Error("the live digest is unchanged, want the writes to change it")
	}
}

// TestSearch_StreamSlotReusedDuringProbe tests that a search finds a stream that has taken over the slot of one that it
// has already visited. A slot is a stream's position in the search's tables.
func TestSearch_StreamSlotReusedDuringProbe(t *testing.T) {
	reg := New(Options{})
	peer := "h:1"
	a, b, c := WorkerRef{"a", 0}, WorkerRef{"b", 0}, WorkerRef{"c", 0}
	for _, ref := range []WorkerRef{a, b, c} {
		reg.Register(Registration{WorkerRef: ref, PeerInitURL: &peer})
		admit(reg, ref, "disk", keyRange(100, 100))
	}
	admit(reg, a, CPULocation, keyRange(1, 1))
	admit(reg, c, CPULocation, keyRange(1, 1))

	s := reg.NewSearch("")
	defer s.Close()
	first := reg.workers[a].stream(CPULocation)
	moved := false
	// Do the work of s.Next(1) by hand, in order to write in the middle of it. After the probe has visited a's stream,
	// b takes over its slot and key. Removing c then makes the probe start over.
	reg.probe(1, reg.idx.Holders(1), func(st *stream) {
		s.addFirstChunkHolder(st)
		if !moved {
			moved = true
			reg.Deregister(a, 0)
			admit(reg, b, CPULocation, keyRange(1, 1))
			reg.Deregister(c, 0)
		}
	})
	if next := reg.workers[b].stream(CPULocation); next.slot != first.slot {
		t.Fatalf("setup: slot of b's stream = %d, want %d (reused)", next.slot, first.slot)
	}
	s.ends = append(s.ends, 1) // the rest of Next
	for i := range s.candidates {
		s.candidates[i].steps = 1
	}
	found := false
	for _, h := range s.Hits() {
		isWanted := h.Instance == b.Instance && h.Location == CPULocation
		found = found || isWanted
	}
	if !found {
		t.Errorf("got hits %+v, want %q among them", s.Hits(), b.Instance)
	}
	if n := len(s.runs); n != 2 || s.runs[1].stream.worker.WorkerRef != b {
		t.Errorf("got %d visited streams, want a's and then b's", n)
	}
}
