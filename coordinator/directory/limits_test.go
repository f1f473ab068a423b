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

func storeBatch(seq int64, size int64) *Batch {
	return &Batch{
		Holder: chunks.Holder{Instance: "a", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, Seq: seq, Type: Store,
		Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 1}},
		Runs:     []chunks.Run{{Ranks: 1, Size: size, Hashes: []byte{byte(seq)}}},
	}
}

// Level 3 must accept what the previous release accepts. A snapshot of such a state loads, and cannot grow at level 4.
func TestLimits_CountBytesFromLevel4(t *testing.T) {
	metadata := map[string]string{"": strings.Repeat("v", MaxMetadata-6)}
	for name, c := range map[string]struct {
		fit int
		add func(d *Directory, i int) (accepted bool)
	}{
		"registrations": {MaxRegistrationBytes / MaxMetadata, func(d *Directory, i int) bool {
			return !d.Register(Registration{ID: padded(i, 6), Metadata: metadata, Lease: uint64(i)}, 0).Full
		}},
		"quotas": {MaxQuotaBytes / 1024, func(d *Directory, i int) bool {
			_, full := d.SetQuota(padded(i, 1024), 1)
			return !full
		}},
		"positions": {MaxPositionBytes / 1024, func(d *Directory, i int) bool {
			return d.Advance([]Position{{Source: padded(i, 1024), Next: 1}})
		}},
		"capacities": {MaxBackendBytes / 1024, func(d *Directory, i int) bool {
			h := chunks.Holder{Instance: "a", Tier: chunks.L1, Backend: padded(i, 1024)}
			return d.Apply(&Batch{Holder: h, Seq: int64(i + 1), Type: Config, Revision: 1}) != Refused
		}},
	} {
		level := registry.Level4
		d := atLevel(&level)
		accepted := 0
		for accepted <= c.fit && c.add(d, accepted) {
			accepted++
		}
		if accepted != c.fit {
			t.Errorf("%s: level 4 accepted %d, want %d", name, accepted, c.fit)
		}
		level = registry.Level3
		if !c.add(d, c.fit) {
			t.Errorf("%s: level 3 enforces the byte limit", name)
		}
		level = registry.Level4
		captured, loaded := d.Capture(), atLevel(&level)
		install, err := loaded.Load(captured.Whole(), chunks.New(chunks.Options{}))
		captured.Release()
		if err != nil {
			t.Fatalf("%s: cannot load a state above the limit: %v", name, err)
		}
		install()
		if existing, added := c.add(loaded, 0), c.add(loaded, c.fit+1); !existing || added {
			t.Errorf("%s above the limit: accepted an existing item %t and a new item %t, want true and false",
				name, existing, added)
		}
	}
}

func TestLimits_RemovalFreesBytes(t *testing.T) {
	d := &Directory{}
	for lease, value := range []string{"long value", "short"} {
		d.Register(Registration{ID: "a", Metadata: map[string]string{"k": value}, Lease: uint64(lease + 1)}, 0)
	}
	d.Register(Registration{ID: "b", IP: "host", Lease: 9}, 0)
	d.Deregister("b", 0, 1)
	if got, want := d.servers.nameBytes(), len("a"+"k"+"short"); got != want {
		t.Errorf("got %d bytes, want %d", got, want)
	}
	d.servers.change("a").IP = "host"
	if got, want := d.servers.nameBytes(), len("a"+"k"+"short"+"host"); got != want {
		t.Errorf("after a change in place: got %d bytes, want %d", got, want)
	}
}

func TestLimits_BoundNumbersFromLevel4(t *testing.T) {
	const tooLarge = MaxChunkSize + 1
	for name, accepts := range map[string]func(d *Directory) bool{
		"first chunk size":   func(d *Directory) bool { return d.Bind(tooLarge) != 0 },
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
			return d.Streams()[0].Dropped < 0 || d.Losses()[0].Events < 0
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
		d.Bind(256)
		d.Apply(storeBatch(1, 1))
		d.Repair(&Repair{Step: Unlistable, Pool: Pool{"a", "fs"}}) // clears the mark that every new pool has
		d.ChangeChunkSize(256, true)
		if d.Streams()[0].Gap || len(d.Losses()) > 0 {
			t.Fatalf("level %d: confirming the chunk size marked a cache as incomplete", level)
		}
		d.ChangeChunkSize(512, true)
		d.ChangeChunkSize(256, true)
		want := level == registry.Level4
		if l1, l2 := d.Streams()[0].Gap, len(d.Losses()) == 1; l1 != want || l2 != want {
			t.Errorf("level %d: got L1 incomplete %t, L2 incomplete %t, want %t", level, l1, l2, want)
		}
	}
}
