package directory

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

func TestWorth_CountsOnlyConfirmedCopies(t *testing.T) {
	store := func(d *Directory, id string, seq int64, tier chunks.Tier, shared bool) {
		d.Apply(&Batch{
			Holder: chunks.Holder{Instance: id, Incarnation: 1, Tier: tier, Backend: "x", Shared: shared},
			Seq:    seq, Type: Store,
			Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 1}},
			Runs:     []chunks.Run{{Ranks: 1, Size: 100, Hashes: []byte("h")}},
		})
	}
	for _, place := range []struct {
		tier   chunks.Tier
		shared bool
	}{{chunks.L1, false}, {chunks.L2, false}, {chunks.L2, true}} {
		for name, c := range map[string]struct {
			spoil func(d *Directory)
			// The copy still counts if it is in L2, or only if it is in a shared pool.
			inL2, inPool bool
		}{
			"event gap":  {spoil: func(d *Directory) { store(d, "b", 3, place.tier, place.shared) }},
			"restore":    {spoil: (*Directory).Doubt},
			"a is shard": {spoil: func(d *Directory) { d.SetMultiNode(map[string]bool{"a": true}) }},
			"b is shard": {spoil: func(d *Directory) { d.SetMultiNode(map[string]bool{"b": true}) }, inPool: true},
			"suspect":    {spoil: func(d *Directory) { d.SetQuiet(map[uint64]bool{2: true}) }, inPool: true},
			"drain": {inPool: true, spoil: func(d *Directory) {
				b, _ := d.Process("b")
				d.CreateJob(Job{ID: "j", Kind: registry.CommandDrain, Server: b})
			}},
			"new registration": {inL2: true, inPool: true, spoil: func(d *Directory) {
				d.Register(Registration{ID: "b", Lease: 3}, 0)
			}},
		} {
			d := &Directory{}
			d.Register(Registration{ID: "a", Lease: 1}, 0)
			d.Register(Registration{ID: "b", Lease: 2}, 0)
			store(d, "a", 1, chunks.L1, false)
			store(d, "b", 1, place.tier, place.shared)
			if got := d.Worth(0, time.Hour)["a"][0].Only; got != 0 {
				t.Errorf("%+v: got %d unique bytes beside a healthy copy, want 0", place, got)
			}
			c.spoil(d)
			want := int64(100)
			if place.shared && c.inPool || place.tier == chunks.L2 && c.inL2 {
				want = 0
			}
			if got := d.Worth(0, time.Hour)["a"][0].Only; got != want {
				t.Errorf("%+v, %s: got %d unique bytes, want %d", place, name, got, want)
			}
		}
	}
}
