package directory

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

func taggedStore(tags ...string) Batch {
	b := Batch{Holder: chunks.Holder{Instance: "a", Incarnation: 1, Tier: chunks.L1, Backend: "dram"}, Seq: 1,
		Type: Store, Dropped: 2}
	for i, value := range tags {
		f := chunks.Family{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 2}
		if value != "" {
			f.Tags = chunks.NewTags(map[string]string{"lora": value})
		}
		b.Families = append(b.Families, f)
		b.Runs = append(b.Runs, chunks.Run{Family: i, Ranks: 1, Size: 1, Hashes: []byte("aabb")})
	}
	return b
}

// While some replicas are older, keys with tags are lost like events that never came: the caches are known to be
// incomplete, and the base model's chunks are neither mixed with them nor lost.
func TestPrepare_OlderReplicas(t *testing.T) {
	level := registry.Level2
	d := &Directory{Level: func() int { return level }}
	b := taggedStore("", "x", "", "y")
	before := b.Runs
	d.Prepare(&b)
	if len(b.Runs) != 2 || b.Runs[0].Family != 0 || b.Runs[1].Family != 1 || len(b.Families) != 2 || b.Dropped != 2+4 ||
		len(before) != 4 || before[1].Family != 1 {
		t.Errorf("%+v", b)
	}
	d.Apply(&b)
	if s := d.Streams()[0]; !s.Gap || s.Dropped == 0 && s.Missing == 0 {
		t.Errorf("nothing says that keys are missing: %+v", s)
	}
	read := taggedStore("x")
	read.Type = Access
	if d.Prepare(&read); len(read.Runs) != 0 || read.Dropped != 2 {
		t.Errorf("an access: %+v", read)
	}
	level = registry.Level3
	b = taggedStore("", "x")
	if d.Prepare(&b); len(b.Runs) != 2 || b.Dropped != 2 {
		t.Errorf("with all replicas upgraded: %+v", b)
	}
	if older, crowded := d.LeftOut(); older != 6 || crowded != 0 {
		t.Errorf("%d, %d left out", older, crowded)
	}
}

// Clients cannot fill the memory with tags that they invent. What has chunks already goes on.
func TestPrepare_TooManyTags(t *testing.T) {
	d := &Directory{}
	long := strings.Repeat("x", chunks.MaxTags-100)
	var crowded uint64
	for i := int64(1); crowded == 0; i++ {
		b := taggedStore(fmt.Sprint(i, long))
		b.Seq = i
		d.Prepare(&b)
		d.Apply(&b)
		if _, crowded = d.LeftOut(); i > 10_000 {
			t.Fatal("no end")
		}
	}
	b := taggedStore("", fmt.Sprint(1, long), "new")
	if d.Prepare(&b); len(b.Runs) != 2 || b.Dropped != 2 {
		t.Errorf("%+v", b.Runs)
	}
	d.Chunks().Drop("a")
	d.Chunks().Sweep(1 << 20)
	b = taggedStore("new")
	if d.Prepare(&b); len(b.Runs) != 1 {
		t.Error("there is no room after all chunks have gone")
	}
}

// Some adapters say 0 bytes for a key that they have stored before, even if it was deleted since. Its size stays what
// it was, or is that of the same chunk in L1, or of others like it.
func TestPrepare_SizeOnce(t *testing.T) {
	level := registry.Level3
	d := &Directory{Level: func() int { return level }}
	seq := int64(0)
	store := func(tier chunks.Tier, size int64, hashes string, want int64) {
		t.Helper()
		seq++
		b := taggedStore("")
		b.Tier, b.Seq, b.Runs[0].Size, b.Runs[0].Hashes = tier, seq, size, []byte(hashes)
		if d.Prepare(&b); d.Apply(&b) != Applied {
			t.Fatal("refused")
		}
		got := int64(0)
		for _, u := range d.Chunks().Usage() {
			if u.Tier == chunks.L2 {
				got = u.Bytes
			}
		}
		if got != want {
			t.Errorf("store %s of %d bytes: %d in L2, want %d", hashes, size, got, want)
		}
	}
	store(chunks.L2, 100, "aa", 100)
	store(chunks.L2, 0, "aa", 100)
	store(chunks.L2, 0, "bb", 200)
	store(chunks.L1, 40, "cc", 200)
	store(chunks.L2, 0, "cc", 240)
	level = registry.Level2 // as older replicas do
	store(chunks.L2, 0, "aa", 140)
}
