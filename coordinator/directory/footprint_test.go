package directory

import (
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// Server a has a chunk of 100 bytes in L1, and server b has a copy in its L1, on its disk or in a shared pool. The
// chunk counts as unique to a once that copy is no longer confirmed.
func TestFootprints_CountsOnlyConfirmedCopies(t *testing.T) {
	const bothTiers = 0 // index in a chunks.Footprint
	uniqueBytesOfA := func(d *Directory) int64 { return d.Footprints(0, time.Hour)["a"][bothTiers].Only }
	store := func(d *Directory, id string, seq int64, tier chunks.Tier, shared bool) {
		d.Apply(&Batch{
			Instance: id, Incarnation: 1, Tier: tier, Backend: "x", Shared: shared,
			Seq: seq, Type: Store,
			Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 1}},
			Runs:     []chunks.Run{{Ranks: 1, Size: 100, Hashes: []byte("h")}},
		})
	}
	for _, otherCopy := range []struct {
		tier   chunks.Tier
		shared bool
	}{{tier: chunks.L1}, {tier: chunks.L2}, {tier: chunks.L2, shared: true}} {
		for name, test := range map[string]struct {
			// invalidate makes the copy on server b unconfirmed, except where the following fields say otherwise.
			invalidate                           func(d *Directory)
			confirmedInL2, confirmedInSharedPool bool
		}{
			"b has an event gap": {
				invalidate: func(d *Directory) { store(d, "b", 3, otherCopy.tier, otherCopy.shared) },
			},
			"the state is restored": {invalidate: func(d *Directory) { d.MarkRestored(registry.NewestLevel) }},
			"a belongs to a multi-node engine": {
				invalidate: func(d *Directory) { d.SetMultiNode(map[string]bool{"a": true}) },
			},
			"b belongs to a multi-node engine": {
				invalidate:            func(d *Directory) { d.SetMultiNode(map[string]bool{"b": true}) },
				confirmedInSharedPool: true,
			},
			"b is suspect": {
				invalidate:            func(d *Directory) { d.SetSuspects(map[uint64]bool{2: true}) },
				confirmedInSharedPool: true,
			},
			"b is draining": {
				invalidate: func(d *Directory) {
					process, _ := d.Process("b")
					d.CreateJob(Job{ID: "j", Kind: registry.CommandDrain, Server: process})
				},
				confirmedInSharedPool: true,
			},
			"b has registered again": {
				invalidate:            func(d *Directory) { d.Register(Registration{ID: "b", RegistrationID: 3}, 0) },
				confirmedInL2:         true,
				confirmedInSharedPool: true,
			},
		} {
			d := &Directory{}
			d.Register(Registration{ID: "a", RegistrationID: 1}, 0)
			d.Register(Registration{ID: "b", RegistrationID: 2}, 0)
			store(d, "a", 1, chunks.L1, false)
			store(d, "b", 1, otherCopy.tier, otherCopy.shared)
			if got := uniqueBytesOfA(d); got != 0 {
				t.Errorf("%+v: got %d unique bytes beside a healthy copy, want 0", otherCopy, got)
			}
			test.invalidate(d)
			want := int64(100)
			switch {
			case otherCopy.shared && test.confirmedInSharedPool, otherCopy.tier == chunks.L2 && test.confirmedInL2:
				want = 0
			}
			if got := uniqueBytesOfA(d); got != want {
				t.Errorf("%+v, %s: got %d unique bytes, want %d", otherCopy, name, got, want)
			}
		}
	}
}

func TestScope_IncludesIndexedLeases(t *testing.T) {
	space := func(salt string, tags map[string]string) chunks.Namespace {
		return chunks.Namespace{Model: "m", Salt: salt, Tags: chunks.NewTags(tags)}
	}
	d := &Directory{}
	d.BindChunkSize(1)
	// turn moves a lease to a prompt of two chunks, with the hashes 'a' and last.
	turn := func(last byte) {
		result := d.ApplyPin(&PinRequest{
			Request: d.PinRevision(), Revision: d.PinRevision(), Level5: true, Replace: true, ID: "s", Until: 100,
			Scope: PinScope{Namespace: space("t", nil), World: 8}, Prompt: PromptDigest{last},
			ChunkSize: 1, Width: 1, Payload: PinPayload{Inline: []byte{'a', last}},
		})
		if result.Status != PinOK {
			t.Errorf("turn %d: got status %d, want %d", last, result.Status, PinOK)
		}
	}
	turn(0)
	pinned := d.Scope(0, 0).Pinned
	if pinned == nil {
		t.Fatal("the scope has no pinned chunks")
	}

	var turns sync.WaitGroup // The lease moves during the scan.
	defer turns.Wait()
	turns.Go(func() {
		for last := range byte(50) {
			turn(last)
		}
	})
	for name, test := range map[string]struct {
		space chunks.Namespace
		hash  string
		want  bool
	}{
		"leased chunk":   {space("t", nil), "a", true},
		"any revision":   {space("t", map[string]string{"revision": "2"}), "a", true},
		"another chunk":  {space("t", nil), "b", false},
		"another tenant": {space("u", nil), "a", false},
		"another tag":    {space("t", map[string]string{"lora": "x"}), "a", false},
	} {
		if got := pinned(test.space, []byte(test.hash)); got != test.want {
			t.Errorf("%s: got %t, want %t", name, got, test.want)
		}
	}
}
