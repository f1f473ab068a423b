package mpfsm

import (
	"reflect"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

func TestLayout_Golden(t *testing.T) {
	attachment := topology.Attachment{
		Server: "mp-1", Type: "s3", Shared: true, Backend: "s3#2", Registration: 7,
		Location: "west.example", Count: 1, Observed: true, SharesWith: "mp-2",
	}
	update := topology.Update{Changes: []topology.Change{
		{Action: topology.Attach, Attachment: attachment},
		{Action: topology.Merge, Attachment: attachment, From: "s3#3"},
	}, SetsPolicies: true, Policies: []topology.Policy{{Replica: "n1", Flags: "--l2-limit 1TiB"}}}
	checkLayoutGolden(t, "layout.v6", update)

	attachment.Store, attachment.Boot, attachment.Lacks = "local:12:1760000000", "8d5e", "mp-3"
	attachment.ReplacedAt = 1760000000_000000
	checkLayoutGolden(t, "layout.v7", topology.Update{Changes: []topology.Change{
		{Action: topology.Attach, Attachment: attachment},
		{Action: topology.Inherit, Attachment: attachment, From: "fs", FromServer: "mp-0"},
	}})
}

// checkLayoutGolden checks the entry of an update, and the snapshot after it.
func checkLayoutGolden(t *testing.T, name string, update topology.Update) {
	written := EncodeLayout(update)
	golden(t, name, written)
	if got, err := decoded(written); err != nil || !reflect.DeepEqual(got, &updateLayout{update}) {
		t.Errorf("decoded as %+v (error %v), want %+v", got, err, update)
	}

	r := newReplica()
	r.apply(oldEvents(0, []directory.Batch{{
		Instance: "mp-1", Incarnation: 1, Tier: chunks.L2, Backend: "s3", Shared: true,
		Seq: 1, Type: directory.Store, Families: []chunks.Family{sampleFamily},
		Runs: []chunks.Run{{Ranks: 1, Size: 4096, Hashes: []byte("hash-001")}},
	}}))
	r.apply(written)
	state := r.plane.Capture()
	defer state.Release()
	section := slices.Concat(slices.Collect(cloned(state.Parts()))...)
	golden(t, "section-"+name, section)

	restored := &directory.Directory{}
	loader := Plane{Directory: restored}.Loader()
	if err := loader.Add(section); err != nil {
		t.Fatal(err)
	}
	digest, install, err := loader.Finish()
	if err != nil || digest != state.Digest() {
		t.Fatalf("loaded with the digest %x (error %v), want %x", digest, err, state.Digest())
	}
	install()
	if got, want := restored.Layout(), r.plane.Directory.Layout(); !reflect.DeepEqual(got, want) {
		t.Errorf("restored %+v, want %+v", got, want)
	}
}
