package coordinator

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

type repair struct{ directory.Repair }

// EncodeRepair returns an entry of a repair. It must not become larger than fsm.MaxEntry.
func EncodeRepair(r directory.Repair) []byte {
	return encode(TypeRepair, versionOf(directory.Batch{Families: r.Families, Runs: r.Runs}), &repair{r})
}

func (r *repair) fields(f *codec.Fields) {
	f.Byte((*uint8)(&r.Step))
	f.Uint(&r.Term, &r.Number)
	pool(f, &r.Pool)
	if f.In != nil && (r.Step < directory.Begin || r.Step > directory.Unlistable) {
		f.In.FailNewer("step %d of a repair, this build knows 1 to 6", r.Step)
	}
	if r.Step == directory.Begin {
		f.Byte(&r.Bits)
	}
	err := r.Check()
	f.Require(err == nil, "%v", err)
	switch r.Step { // what is added has sizes
	case directory.Add:
		f.Name("server", &r.Server)
		keys(f, directory.Store, &r.Families, &r.Runs)
	case directory.Remove:
		f.Name("server", &r.Server)
		keys(f, directory.Delete, &r.Families, &r.Runs)
	}
}

func (r *repair) apply(d *directory.Directory) fsm.PlaneResult {
	return result(d.Repair(&r.Repair), repaired)
}

func repaired(f *codec.Fields, r *directory.Repaired) {
	f.Bool(&r.Active)
	f.Int(&r.Corrected, &r.Spared, &r.Changed)
}

// DecodeRepaired reads the result of an entry of a repair.
func DecodeRepaired(result any) (directory.Repaired, error) { return read(result, repaired) }

// MaxLost is how many keys fit into one entry.
const MaxLost = 4_000

// lost are placements that are not there.
type lost struct {
	holder   chunks.Holder
	families []chunks.Family
	runs     []chunks.Run
}

// EncodeLost returns the entry that removes keys from a holder in L2, at most MaxLost. It is
// for those that the holder does not have, and therefore never reports as deleted. Even without a key, the pool is
// compared with what is in it, if it can be listed.
func EncodeLost(h chunks.Holder, keys []chunks.Key) []byte {
	l := lost{holder: h}
	l.families, l.runs = Runs(keys, make([]int64, len(keys)))
	return encode(TypeLost, versionOf(directory.Batch{Families: l.families}), &l)
}

func (l *lost) fields(f *codec.Fields) {
	if f.In != nil {
		l.holder.Tier = chunks.L2
	}
	f.Name("server", &l.holder.Instance)
	f.Name("backend", &l.holder.Backend)
	f.Bool(&l.holder.Shared)
	keys(f, directory.Delete, &l.families, &l.runs)
}

func (l *lost) apply(d *directory.Directory) fsm.PlaneResult {
	d.Lost(l.holder, l.families, l.runs)
	return nil
}
