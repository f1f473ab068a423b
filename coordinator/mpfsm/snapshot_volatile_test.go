package mpfsm

import (
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

func TestVolatile_Golden(t *testing.T) {
	batch := directory.Batch{
		Instance: "mp-1", Incarnation: 1, Tier: chunks.L2, Backend: "dax",
		Seq: 1, Type: directory.Config, Capacity: 9, Volatile: true,
	}
	written := EncodeReportsAt(&directory.Directory{}, time.Unix(1_760_000_000, 0), []directory.Batch{batch})
	golden(t, "events.v7", written)
	e, err := decoded(written)
	if err != nil {
		t.Fatal(err)
	}
	if got := e.(*events); !got.ordered || !reflect.DeepEqual(got.batches, []directory.Batch{batch}) {
		t.Errorf("decoded as %+v, want an ordered entry with %+v", got, batch)
	}

	source := Plane{Directory: &directory.Directory{}}
	source.Apply(e)
	state := source.Capture()
	defer state.Release()
	section := slices.Concat(slices.Collect(cloned(state.Parts()))...)
	golden(t, "section-volatile.v7", section)

	target := Plane{Directory: &directory.Directory{}}
	if digest, err := restored(target, section); err != nil || digest != state.Digest() {
		t.Fatalf("loading the snapshot: got digest %v (error %v), want %v", digest, err, state.Digest())
	}
	if got := target.Directory.Scope(0, 0).VolatileBackends; !got["dax"] {
		t.Errorf("got the volatile backends %v after loading the snapshot, want dax", got)
	}
}
