package mpfsm

import (
	"reflect"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

func TestDisks_Golden(t *testing.T) {
	pool := directory.Pool{Instance: "mp-1", Backend: "fs"}
	changes := []directory.DiskChange{
		{Action: directory.RecordDisk,
			Pool: pool, RegistrationID: 7, IP: "10.0.0.7", HTTPPort: 8080, Path: "/cache", AbsentSince: 1760000000e6},
		{Action: directory.MoveDisk, Pool: pool, Successor: "mp-2"},
	}
	add := directory.Repair{
		Term: 3, Number: 2, Pool: pool, Step: directory.Add, Server: "mp-1", Scan: true,
		Families:  []chunks.Family{sampleFamily},
		Runs:      []chunks.Run{{Ranks: 1, Size: 4096, Hashes: []byte("hash-001")}},
		WrittenAt: []int64{1759000000e3}, Now: 1760000000e3,
	}
	for name, sample := range map[string]struct {
		written []byte
		want    entry
	}{
		"disks.v5":      {EncodeDiskChanges(changes), &changeDisks{changes}},
		"repair-add.v5": {EncodeRepair(add), &repair{add}},
	} {
		golden(t, name, sample.written)
		if got, err := decoded(sample.written); err != nil || !reflect.DeepEqual(got, sample.want) {
			t.Errorf("%s: decoded as %+v (error %v), want %+v", name, got, err, sample.want)
		}
	}

	r := newReplica()
	r.apply(EncodeDiskChanges(changes))
	state := r.plane.Capture()
	defer state.Release()
	golden(t, "section-disks.v5", slices.Concat(slices.Collect(cloned(state.Parts()))...))

	for _, step := range []directory.RepairStep{directory.Begin, directory.Complete} {
		r.apply(EncodeRepair(directory.Repair{Number: 1, Pool: pool, Step: step, Bits: 21, Scan: true}))
	}
	scanned := r.plane.Capture()
	defer scanned.Release()
	golden(t, "section-scanned.v5", slices.Concat(slices.Collect(cloned(scanned.Parts()))...))
}
