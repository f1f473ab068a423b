package mpfsm

import (
	"reflect"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/vanished"
)

var sampleVanished = vanished.Change{
	Add:    []vanished.Timeout{{RegistrationID: sampleServer.RegistrationID, LastSeen: 1_760_000_100e6}},
	Remove: []uint64{7},
	At:     1_760_000_140e6,
}

func TestVanished_Golden(t *testing.T) {
	written := EncodeVanished(sampleVanished)
	golden(t, "vanished.v6", written)
	if got, err := decoded(written); err != nil || !reflect.DeepEqual(got, &changeVanished{sampleVanished}) {
		t.Errorf("decoded as %+v (error %v), want %+v", got, err, sampleVanished)
	}

	r := newReplica()
	r.apply(EncodeRegister(sampleServer, 0))
	r.apply(written)
	state := r.plane.Capture()
	defer state.Release()
	section := slices.Concat(slices.Collect(cloned(state.Parts()))...)
	golden(t, "section-vanished.v6", section)

	restored := &directory.Directory{}
	loader := Plane{Directory: restored}.Loader()
	if err := loader.Add(section); err != nil {
		t.Fatal(err)
	}
	digest, install, err := loader.Finish()
	if err != nil || digest != state.Digest() {
		t.Fatalf("loading the snapshot: got digest %v (error %v), want %v", digest, err, state.Digest())
	}
	install()
	want := []vanished.Server{{ID: sampleServer.ID, Address: "10.0.0.7:8080",
		RegistrationID: sampleServer.RegistrationID,
		RegisteredAt:   sampleServer.At, LastSeen: 1_760_000_100e6}}
	if got := restored.Vanished(); !slices.Equal(got, want) {
		t.Errorf("got records %+v, want %+v", got, want)
	}
}

func TestVanished_RecordEnds(t *testing.T) {
	again := sampleServer
	again.RegistrationID++
	vanish := EncodeVanished(sampleVanished)
	remove := EncodeVanished(vanished.Change{Remove: []uint64{sampleServer.RegistrationID}})
	for name, tt := range map[string]struct {
		entries              [][]byte
		recorded, registered bool
	}{
		"duplicate entry":             {entries: [][]byte{vanish}, recorded: true},
		"barrier":                     {entries: [][]byte{EncodeDeregister(sampleServer.ID, 1, 0)}, recorded: true},
		"removal":                     {entries: [][]byte{remove}},
		"duplicate after the removal": {entries: [][]byte{remove, vanish}},
		"deregistration":              {entries: [][]byte{EncodeDeregister(sampleServer.ID, 0, 9)}},
		"forget":                      {entries: [][]byte{EncodeForget(sampleServer.ID, 9)}},
		"duplicate after the return":  {entries: [][]byte{EncodeRegister(again, 0), vanish}, registered: true},
	} {
		r := newReplica()
		r.apply(EncodeRegister(sampleServer, 0))
		r.apply(EncodeVanished(sampleVanished))
		for _, entry := range tt.entries {
			r.apply(entry)
		}
		_, registered := r.plane.Directory.Server(sampleServer.ID)
		recorded := r.plane.Directory.HasVanished(sampleServer.ID)
		if recorded != tt.recorded || registered != tt.registered {
			t.Errorf("%s: got recorded %t and registered %t, want %t and %t",
				name, recorded, registered, tt.recorded, tt.registered)
		}
	}
}
