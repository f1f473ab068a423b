package mpfsm

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// repair is the entry for one step of reconciling an L2 pool's placements with a listing of the pool.
type repair struct{ directory.Repair }

// EncodeRepair returns the entry for one step of an L2 pool repair. The entry must not exceed fsm.MaxEntry.
func EncodeRepair(r directory.Repair) []byte {
	if r.Scan {
		return encode(TypeRepair, version5, &repair{r})
	}
	return encode(TypeRepair, oldestVersionFor(directory.Batch{Families: r.Families, Runs: r.Runs}), &repair{r})
}

func (r *repair) fields(f *codec.Fields) {
	f.Byte((*uint8)(&r.Step))
	f.Uint(&r.Term, &r.Number)
	poolFields(f, &r.Pool)
	if f.In != nil && (r.Step < directory.Begin || r.Step > directory.Unlistable) {
		f.In.FailNewer("step %d of a repair, this build knows 1 to 6", r.Step)
	}
	if r.Step == directory.Begin {
		f.Byte(&r.Bits)
	}
	switch r.Step { // Only added keys carry their sizes.
	case directory.Add:
		f.Name("server", &r.Server)
		keysFields(f, directory.Store, &r.Families, &r.Runs)
	case directory.Remove:
		f.Name("server", &r.Server)
		keysFields(f, directory.Delete, &r.Families, &r.Runs)
	}
	r.Scan = f.Version >= version5
	if r.Scan && r.Step == directory.Add {
		f.Count("time", &r.Now)
		codec.List(f, "times", 1, &r.WrittenAt, func(at *int64) { f.Int(at) })
	}
	err := r.Check()
	f.Require(err == nil, "%v", err)
}

func (r *repair) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.Repair(&r.Repair), repairedFields)
}

// repairedFields encodes or decodes the result of a repair entry.
func repairedFields(f *codec.Fields, r *directory.RepairResult) {
	f.Bool(&r.Active)
	f.Int(&r.Corrected, &r.Spared, &r.Changed)
}

// DecodeRepaired decodes the result of an entry from EncodeRepair.
func DecodeRepaired(result any) (directory.RepairResult, error) {
	return decodeResult(result, repairedFields)
}

// MaxLost is the maximum number of keys in an entry from EncodeLost.
const MaxLost = 4_000

// removeLostKeys is the entry that removes L2 placements whose data does not exist.
type removeLostKeys struct {
	holder   chunks.Holder
	families []chunks.Family
	runs     []chunks.Run
}

// EncodeLost returns the entry that removes up to MaxLost keys from an L2 holder. Use it for keys that the holder
// does not have, and for which it therefore never sends a delete event. The entry also schedules a repair of the
// holder's pool, even if keys is empty.
func EncodeLost(h chunks.Holder, keys []chunks.Key) []byte {
	l := removeLostKeys{holder: h}
	l.families, l.runs = Runs(keys, make([]int64, len(keys)))
	return encode(TypeLost, oldestVersionFor(directory.Batch{Families: l.families}), &l)
}

func (l *removeLostKeys) fields(f *codec.Fields) {
	if f.In != nil {
		l.holder.Tier = chunks.L2
	}
	f.Name("server", &l.holder.Instance)
	f.Name("backend", &l.holder.Backend)
	f.Bool(&l.holder.Shared)
	keysFields(f, directory.Delete, &l.families, &l.runs)
}

func (l *removeLostKeys) apply(d *directory.Directory) fsm.PlaneResult {
	d.RemoveLostPlacements(l.holder, l.families, l.runs)
	return nil
}
