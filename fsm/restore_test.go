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

// The test restores a series of snapshots, called generations and numbered from 1. Each has one worker, which holds
// the common keys, from 1 to commonKeys. Its address and one more key, the marker, identify the generation.
const (
	generations          = 5
	entriesPerGeneration = 3
	commonKeys           = 2000
)

func markerOf(generation uint64) registry.Key { return registry.Key(1_000_000 + generation) }

func addressOf(generation uint64) string { return fmt.Sprintf("10.0.0.%d", generation) }

// generationOf identifies a registry by its marker. It returns 0 unless there is exactly one.
func generationOf(reg *registry.Registry) (found uint64) {
	for g := uint64(1); g <= generations; g++ {
		if len(reg.Holders(markerOf(g))) > 0 {
			if found != 0 {
				return 0
			}
			found = g
		}
	}
	return found
}

// applyGeneration applies the entries that turn the previous generation into the given one.
func applyGeneration(f *FSM, generation uint64) {
	common := make([]registry.Key, commonKeys)
	for i := range common {
		common[i] = registry.Key(i + 1)
	}
	markers := []registry.Key{markerOf(generation), markerOf(generation - 1)}
	evictSecondKey := registry.Bitmap{0b10}
	for i, record := range [entriesPerGeneration]any{
		registry.Registration{WorkerRef: workerA, IP: addressOf(generation), At: sampleAt},
		registry.Ops{Stream: streamA, Keys: common, Numbered: true, At: sampleAt},
		registry.Ops{
			Stream: streamA, Keys: markers, Evict: evictSecondKey, First: commonKeys, Numbered: true, At: sampleAt,
		},
	} {
		index := entriesPerGeneration*(generation-1) + uint64(i) + 1
		batch := WorkerBatch{Session: sampleSession, Number: index, At: sampleAt, Records: []any{record}}
		f.Apply(command(index, encodeBatch(batch)))
	}
}

// checkGenerationLookup checks that a lookup finds all keys of one generation, which is not behind the applied index.
func checkGenerationLookup(f *FSM) error {
	applied := f.Applied()
	reg := f.Registry()
	g := generationOf(reg)
	if g == 0 || entriesPerGeneration*g < applied {
		return fmt.Errorf("at index %d: got generation %d, want at least %d", applied, g, applied/entriesPerGeneration)
	}
	search := reg.NewSearch("")
	defer search.Close()
	found := 0
	for found < commonKeys && search.Next(registry.Key(found+1)) {
		found++
	}
	search.Next(markerOf(g))
	if hits := search.Hits(); found != commonKeys || len(hits) != 1 || hits[0].Chunks != commonKeys+1 {
		return fmt.Errorf("generation %d: got %d of %d keys and hits %v, want one full hit", g, found, commonKeys, hits)
	}
	return nil
}

// checkGenerationWorker checks that the worker belongs to the same generation as the keys.
func checkGenerationWorker(f *FSM) error {
	reg := f.Registry()
	w, ok := reg.Worker(workerA)
	if g := generationOf(reg); !ok || w.IP != addressOf(g) || w.Keys != commonKeys+1 {
		return fmt.Errorf("got generation %d with worker %+v, want that generation's address and keys", g, w)
	}
	return nil
}

// checkStaysApplied checks that an index that is already applied needs no wait, and stays applied.
func checkStaysApplied(ctx context.Context, f *FSM) error {
	last := f.Applied()
	if err := f.WaitApplied(ctx, last); err != nil || f.Applied() < last {
		return fmt.Errorf("got index %d after WaitApplied(%d) = %v, want no decrease and nil", f.Applied(), last, err)
	}
	return nil
}

// repeatCheck runs a check until it fails or done is closed.
func repeatCheck(t *testing.T, done <-chan struct{}, check func() error) {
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
}

// TestRestore_ConcurrentReads tests that readers see either the whole old state or the whole new one during a restore,
// and that each digest matches its index.
//
//test:race gate
func TestRestore_ConcurrentReads(t *testing.T) {
	leader, _ := newFSM(t)
	var snapshots [][]byte
	digests := map[uint64]registry.Digest{}
	for g := uint64(1); g <= generations; g++ {
		applyGeneration(leader, g)
		snapshots = append(snapshots, persist(t, leader))
		index, digest := leader.Digest()
		digests[index] = digest
	}
	f, _ := newFSM(t)
	if err := restore(f, snapshots[0]); err != nil {
		t.Fatal(err)
	}

	done := make(chan struct{})
	var readers sync.WaitGroup
	defer readers.Wait()
	for _, check := range []func() error{
		func() error { return checkGenerationLookup(f) },
		func() error { return checkGenerationWorker(f) },
		func() error { return checkStaysApplied(t.Context(), f) },
		func() error {
			if index, digest := f.Digest(); digests[index] != digest {
				return fmt.Errorf("got digest %v at index %d, want %v", digest, index, digests[index])
			}
			return nil
		},
	} {
		readers.Go(func() { repeatCheck(t, done, check) })
	}

	waiting := make(chan error, 1)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	go func() { // ends with the last restore
		err := f.WaitApplied(ctx, entriesPerGeneration*generations)
		if g := generationOf(f.Registry()); err == nil && g != generations {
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
