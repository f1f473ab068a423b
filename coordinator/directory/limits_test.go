package directory

import (
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// atLevel returns a directory whose format level is *level.
func atLevel(level *int) *Directory { return &Directory{Level: func() int { return *level }} }

// padded returns a distinct name of the given length.
func padded(i, length int) string { return fmt.Sprintf("%06d", i) + strings.Repeat("x", length-6) }

// storeBatch returns a batch in which the server "a" stores one key of the given size in its private L2 pool.
func storeBatch(seq int64, size int64) *Batch {
	return &Batch{
		Instance: "a", Incarnation: 1, Tier: chunks.L2, Backend: "fs",
		Seq:      seq,
		Type:     Store,
		Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 1}},
		Runs:     []chunks.Run{{Ranks: 1, Size: size, Hashes: []byte{byte(seq)}}},
	}
}

// Level 3 must accept what the previous release accepts. A snapshot of such a state loads, and cannot grow at level 4.
func TestLimits_CountBytesFromLevel4(t *testing.T) {
	metadata := map[string]string{"": strings.Repeat("v", MaxMetadata-6)}
	for name, test := range map[string]struct {
		wantAccepted int
		add          func(d *Directory, i int) (accepted bool)
	}{
		"registrations": {MaxRegistrationBytes / MaxMetadata, func(d *Directory, i int) bool {
			return !d.Register(Registration{ID: padded(i, 6), Metadata: metadata, RegistrationID: uint64(i)}, 0).Full
		}},
		"quotas": {MaxQuotaBytes / 1024, func(d *Directory, i int) bool {
			_, full := d.SetQuota(padded(i, 1024), 1)
			return !full
		}},
		"positions": {MaxPositionBytes / 1024, func(d *Directory, i int) bool {
			return d.AdvancePositions([]Position{{Source: padded(i, 1024), Next: 1}})
		}},
		"capacities": {MaxBackendBytes / 1024, func(d *Directory, i int) bool {
			h := chunks.Holder{Instance: "a", Tier: chunks.L1, Backend: padded(i, 1024)}
			return d.Apply(&Batch{Holder: h, Seq: int64(i + 1), Type: Config, Revision: 1}) != Rejected
		}},
	} {
		level := registry.Level4
		d := atLevel(&level)
		accepted := 0
		for accepted <= test.wantAccepted && test.add(d, accepted) {
			accepted++
		}
		if accepted != test.wantAccepted {
			t.Errorf("%s: level 4 accepted %d, want %d", name, accepted, test.wantAccepted)
		}
		level = registry.Level3
		if !test.add(d, test.wantAccepted) {
			t.Errorf("%s: level 3 rejected an item beyond the byte limit, want it accepted", name)
		}
		level = registry.Level4
		loaded := atLevel(&level)
		loadSnapshot(t, loaded, d)
		existing := test.add(loaded, 0)
		added := test.add(loaded, test.wantAccepted+1)
		if !existing || added {
			t.Errorf("%s above the limit: accepted an existing item %t and a new item %t, want true and false",
				name, existing, added)
		}
	}
}

func TestLimits_RemovalFreesBytes(t *testing.T) {
	d := &Directory{}
	for i, value := range []string{"long value", "short"} {
		d.Register(Registration{ID: "a", Metadata: map[string]string{"k": value}, RegistrationID: uint64(i + 1)}, 0)
	}
	d.Register(Registration{ID: "b", IP: "host", RegistrationID: 9}, 0)
	d.Deregister("b", anyRegistration, 1)
	if got, want := d.servers.nameBytes(), len("a"+"k"+"short"); got != want {
		t.Errorf("got %d bytes, want %d", got, want)
	}
	d.servers.edit("a").IP = "host"
	if got, want := d.servers.nameBytes(), len("a"+"k"+"short"+"host"); got != want {
		t.Errorf("after a change in place: got %d bytes, want %d", got, want)
	}
}

func TestLimits_BoundNumbersFromLevel4(t *testing.T) {
	const tooLarge = MaxChunkSize + 1
	for name, accepts := range map[string]func(d *Directory) bool{
		"first chunk size":   func(d *Directory) bool { return d.BindChunkSize(tooLarge) != 0 },
		"changed chunk size": func(d *Directory) bool { return d.ChangeChunkSize(tooLarge, true) != 0 },
		"chunk size in a registration": func(d *Directory) bool {
			d.Register(Registration{ID: "a"}, tooLarge)
			return d.ChunkSize() != 0
		},
		"object size": func(d *Directory) bool { return d.Apply(storeBatch(1, MaxObjectBytes+1)) == Applied },
		"capacity": func(d *Directory) bool {
			h := chunks.Holder{Instance: "a", Tier: chunks.L1}
			return d.Apply(&Batch{Holder: h, Seq: 1, Type: Config, Capacity: MaxCapacityBytes + 1}) == Applied
		},
		"overflow of lost events": func(d *Directory) bool {
			for i, dropped := range []int64{0, math.MaxInt64, 0, 5} {
				b := storeBatch(int64(i+1), 1)
				b.Dropped = dropped
				d.Apply(b)
			}
			return d.Streams()[0].Dropped < 0 || d.IncompletePools()[0].Events < 0
		},
	} {
		for _, level := range []int{registry.Level3, registry.Level4} {
			if got, want := accepts(atLevel(&level)), level == registry.Level3; got != want {
				t.Errorf("%s at level %d: got accepted %t, want %t", name, level, got, want)
			}
		}
	}
}

func TestChangeChunkSize_MarksCachesIncompleteFromLevel4(t *testing.T) {
	for _, level := range []int{registry.Level3, registry.Level4} {
		d := atLevel(&level)
		d.BindChunkSize(256)
		d.Apply(storeBatch(1, 1))
		// Clear the mark that every new pool has.
		d.Repair(&Repair{Step: Unlistable, Instance: "a", Backend: "fs"})
		d.ChangeChunkSize(256, true)
		if d.Streams()[0].Gap || len(d.IncompletePools()) > 0 {
			t.Fatalf("level %d: confirming the chunk size marked a cache as incomplete", level)
		}
		d.ChangeChunkSize(512, true)
		d.ChangeChunkSize(256, true)
		want := level == registry.Level4
		if l1, l2 := d.Streams()[0].Gap, len(d.IncompletePools()) == 1; l1 != want || l2 != want {
			t.Errorf("level %d: got L1 incomplete %t, L2 incomplete %t, want %t", level, l1, l2, want)
		}
	}
}
