package mpfsm

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/blend"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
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

// newCharacters returns a replica whose names have a character of Unicode 16, beside some that have none.
func newCharacters() *replica {
	const emoji = "\U0001FAE9"
	random := rand.New(rand.NewPCG(1, 1))
	plain, salted, onOtherServer := stored(random, 1, 4, 2), stored(random, 2, 4, 2), stored(random, 1, 4, 2)
	salted.Families[0].Salt = emoji
	onOtherServer.Holder.Instance = emoji
	onOtherServer.Families[0].Tags = chunks.NewTags(map[string]string{"a": emoji})
	r := newReplicaAt(registry.Level13) // The digest covers the level.
	r.apply(oldEvents(0, []directory.Batch{plain, salted, onOtherServer}))
	return r
}

// Releases 0.15 and 0.16 have written these snapshots of that replica. Their versions of Go quote differently.
func TestSnapshot_OpensWhicheverToolchainWroteIt(t *testing.T) {
	const checkDigestOf016 = "cfa51b37cfd9bab7f64c04662f6aff6e"
	for _, release := range []string{"0.15", "0.16"} {
		file, err := os.Open("testdata/new-characters-" + release + ".snapshot")
		if err != nil {
			t.Fatal(err)
		}
		defer file.Close()
		r := newReplica()
		if err := r.Restore(file); err != nil {
			t.Fatalf("%s: %v", release, err)
		}
		for _, r := range []*replica{r, newCharacters()} {
			if got := fmt.Sprintf("%x", r.checkDigest(t)); got != checkDigestOf016 {
				t.Errorf("%s: got the digest %s in a check, want %s", release, got, checkDigestOf016)
			}
		}
	}
}
