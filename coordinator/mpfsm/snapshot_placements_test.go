package mpfsm

import (
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// A replica of level 4 cannot read long stamps, so a chunk that is a month old then counts as used at the restart.
func TestSnapshot_KeepsOldIdleTimesFromLevel5On(t *testing.T) {
	const usedAt, now = 30_000_000, 30_000_000 + 30*24*60
	for level, want := range map[int]int64{registry.Level4: now, registry.Level5: usedAt} {
		d := &directory.Directory{Level: func() int { return level }}
		family := chunks.Family{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 2}
		d.Chunks().SetMinute(usedAt)
		d.Apply(&directory.Batch{
			Instance: "a", Tier: chunks.L2, Backend: "fs", Seq: 1, Type: directory.Store,
			Families: []chunks.Family{family}, Runs: []chunks.Run{{Ranks: 1, Size: 1, Hashes: []byte("aa")}},
		})
		d.Chunks().SetMinute(now)

		restored := &directory.Directory{}
		state, loader := Plane{Directory: d}.Capture(), Plane{Directory: restored}.Loader()
		for part := range state.Parts() {
			if err := loader.Add(part); err != nil {
				t.Fatal(err)
			}
		}
		state.Release()
		_, install, err := loader.Finish()
		if err != nil {
			t.Fatal(err)
		}
		install()
		if got := restored.Chunks().LastUseMinute(family.Key([]byte("aa"), family.Ranks), now); got != want {
			t.Errorf("level %d: got a last use in minute %d, want %d", level, got, want)
		}
	}
}
