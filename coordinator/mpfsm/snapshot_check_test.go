package mpfsm

import (
	"bytes"
	"context"
	"encoding/binary"
	"io"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/blend"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/registry"
)

// checkDigest returns the digest that a consistency check compares.
func (r *replica) checkDigest(t *testing.T) statecheck.Digest {
	t.Helper()
	state, err := r.Capture()
	if err != nil {
		t.Fatal(err)
	}
	defer state.Release()
	return state.HashContents(t.Context())
}

// Builds of one scheme compare their digests. If this test fails, increase statecheck.Scheme, and add the new sum.
func TestSumPlacements_IsFixedByTheScheme(t *testing.T) {
	r := newReplica()
	r.apply(oldEvents(0, []directory.Batch{stored(rand.New(rand.NewPCG(1, 1)), 1, 64, 2)}))
	state := r.plane.Capture()
	defer state.Release()
	want := map[int]uint64{1: 0xf6f4fb329281465a}[statecheck.Scheme]
	if got := state.(*captured).sumPlacements(t.Context()); got != want {
		t.Errorf("got %#x, want %#x", got, want)
	}
}

func TestSumPlacements_StopsWhenCanceled(t *testing.T) {
	r := newReplica()
	r.apply(oldEvents(0, []directory.Batch{stored(rand.New(rand.NewPCG(1, 1)), 1, 64, 2)}))
	state := r.plane.Capture()
	defer state.Release()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if sum := state.(*captured).sumPlacements(ctx); sum != 0 {
		t.Errorf("got the sum %#x, want no placement read", sum)
	}
}

// The state that a diverged replica saves for diagnosis can be loaded, but has no token IDs.
func TestOmitTokenIDs(t *testing.T) {
	const secret = 0x5ec2e7
	for _, level := range []int{registry.Level3, registry.NewestLevel} {
		p := newPrefixPlane(t, level)
		contents := promptContents(secret)
		p.report(directory.Store, contents)
		first := contents[0].Tokens
		packed, _ := blend.Pack(nil, first)
		var varints []byte
		for _, id := range first {
			varints = binary.AppendUvarint(varints, uint64(id))
		}
		hasSecret := func(data []byte) bool {
			return slices.ContainsFunc([][]byte{packed[:3], varints[:4]},
				func(pattern []byte) bool { return bytes.Contains(data, pattern) })
		}

		state := p.Capture()
		state.OmitTokenIDs()
		loader, saved := newPrefixPlane(t, level).Loader(), []byte(nil)
		for part := range state.Parts() {
			saved = append(saved, part...)
		}
		state.Release()
		err := loader.Add(saved)
		if err == nil {
			_, _, err = loader.Finish()
		}
		if err != nil || hasSecret(saved) {
			t.Errorf("level %d: the saved state has token IDs: %v, error %v", level, hasSecret(saved), err)
		}
		if whole, _ := p.snapshot(); !hasSecret(whole) {
			t.Errorf("level %d: the live state has lost its token IDs", level)
		}
	}
}

// A replica that has loaded a snapshot numbers and orders its tables differently, but must have the same digest.
func TestHashContents_SurvivesASnapshot(t *testing.T) {
	for seed := range uint64(5) {
		random, a, b := rand.New(rand.NewPCG(seed, 1)), newReplica(), newReplica()
		for i := range 200 {
			entry := anyEntry(random, a.plane.Directory.ActiveReporters())
			if random.IntN(5) == 0 {
				entry = anyJobEntry(random, a.plane.Directory)
			}
			a.apply(entry)
			b.apply(entry)
			if i%20 == 19 {
				b = newReplica()
				if err := b.Restore(io.NopCloser(bytes.NewReader(a.snapshot(t)))); err != nil {
					t.Fatal(err)
				}
				b.index = a.index
			}
			if x, y := a.checkDigest(t), b.checkDigest(t); x != y {
				t.Fatalf("seed %d, entry %d: got %x after a snapshot, want %x", seed, i, y, x)
			}
		}
	}
}
