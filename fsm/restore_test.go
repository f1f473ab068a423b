package fsm

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// TestRestore_ConcurrentReads tests that readers see either the whole old state or the whole new one during a restore,
// and that each digest matches its index.
func TestRestore_ConcurrentReads(t *testing.T) {
	const generations, keys = 5, 2000
	f, _ := newFSM(t)
	leader, _ := newFSM(t)

	// Take one snapshot per generation g, at index 3g. Its only worker holds all the common keys, and the marker key
	// 1000000+g.
	var snapshots [][]byte
	digests := map[uint64]registry.Digest{}
	all := make([]registry.Key, keys)
	for i := range all {
		all[i] = registry.Key(i + 1)
	}
	for g := uint64(1); g <= generations; g++ {
		markers := []registry.Key{registry.Key(1_000_000 + g), registry.Key(1_000_000 + g - 1)}
		for i, rec := range []any{
			registry.Registration{WorkerRef: workerA, IP: fmt.Sprintf("10.0.0.%d", g), At: sampleAt},
			registry.Ops{Stream: streamA, Keys: all, Numbered: true, At: sampleAt},
			registry.Ops{Stream: streamA, Keys: markers, Evict: registry.Bitmap{2}, First: keys, Numbered: true,
				At: sampleAt},
		} {
			at := 3*(g-1) + uint64(i) + 1
			leader.Apply(command(at,
				encodeBatch(WorkerBatch{Session: sampleSession, Number: at, At: sampleAt, Records: []any{rec}})))
		}
		snapshots = append(snapshots, persist(t, leader))
		index, digest := leader.Digest()
		digests[index] = digest
	}
	if err := restore(f, snapshots[0]); err != nil {
		t.Fatal(err)
	}

	done := make(chan struct{})
	var readers sync.WaitGroup
	defer readers.Wait()
	startReader := func(check func() error) {
		readers.Go(func() { // until done is closed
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
	// generation identifies a registry by its marker key. It returns 0 unless there is exactly one.
	generation := func(reg *registry.Registry) (at uint64) {
		for g := uint64(1); g <= generations; g++ {
			if len(reg.Holders(registry.Key(1_000_000+g))) > 0 {
				if at != 0 {
					return 0
				}
				at = g
			}
		}
		return at
	}
	startReader(func() error { // lookups
		applied := f.Applied()
		reg := f.Registry()
		g := generation(reg)
		if g == 0 || 3*g < applied {
			return fmt.Errorf("at index %d: got generation %d, want at least %d", applied, g, applied/3)
		}
		s := reg.NewSearch("")
		defer s.Close()
		n := 0
		for n < keys && s.Next(all[n]) {
			n++
		}
		s.Next(registry.Key(1_000_000 + g))
		if hits := s.Hits(); n != keys || len(hits) != 1 || hits[0].Chunks != keys+1 {
			return fmt.Errorf("generation %d: got %d of %d keys and hits %v, want one full hit", g, n, keys, hits)
		}
		return nil
	})
	startReader(func() error { // lists
		reg := f.Registry()
		w, ok := reg.Worker(workerA)
		if g := generation(reg); !ok || w.IP != fmt.Sprintf("10.0.0.%d", g) || w.Keys != keys+1 {
			return fmt.Errorf("got generation %d with worker %+v, want that generation's address and keys", g, w)
		}
		return nil
	})
	startReader(func() error { // digests
		if index, digest := f.Digest(); digests[index] != digest {
			return fmt.Errorf("got digest %v at index %d, want %v", digest, index, digests[index])
		}
		return nil
	})
	startReader(func() error { // waits for an index that is already applied
		last := f.Applied()
		if err := f.WaitApplied(t.Context(), last); err != nil || f.Applied() < last {
			return fmt.Errorf("got index %d after WaitApplied(%d) = %v, want no decrease and nil",
				f.Applied(), last, err)
		}
		return nil
	})

	waiting := make(chan error, 1)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	go func() { // ends with the last restore
		err := f.WaitApplied(ctx, 3*generations)
		if g := generation(f.Registry()); err == nil && g != generations {
			err = fmt.Errorf("after WaitApplied: got generation %d, want %d", g, generations)
		}
		waiting <- err
	}()
	for _, b := range snapshots[1:] {
		damaged := slices.Clone(b)
		damaged[len(damaged)-1] ^= 1
		if err := restore(f, damaged); err == nil {
			t.Error("restoring a corrupt snapshot succeeded, want an error")
		}
		if err := restore(f, b); err != nil {
			t.Error(err)
		}
	}
	if err := <-waiting; err != nil {
		t.Error(err)
	}
	close(done)
	readers.Wait()
	checkSameState(t, f, leader)
}
