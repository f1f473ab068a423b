package mpfsm

import (
	"reflect"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

func TestPinsOfEveryWorldSize_Golden(t *testing.T) {
	pin := directory.PinRequest(*pinSamples()[0].want.(*pinRequest))
	pin.Level5, pin.Scope.World = true, directory.AnyWorld
	pin.Algorithm, pin.TokenBytes = "", 0
	pin.Payload = directory.PinPayload{Inline: []byte("hash-002hash-003")}
	release := directory.ReleaseRequest{
		Request: 6, Mode: directory.ReleaseKeys, Level5: true, Scope: pin.Scope, Prompt: pin.Prompt,
		ChunkSize: pin.ChunkSize, Width: pin.Width, Payload: pin.Payload,
	}

	level5 := &replica{FSM: fsm.New(fsm.Options{Planes: []fsm.Plane{Plane{&directory.Directory{}}}})}
	level5.apply(fsm.EncodeRaiseLevel(registry.Level5))
	for _, s := range []sample{
		{"pin", EncodePin(pin), (*pinRequest)(&pin)},
		{"pin-release-keys", EncodeRelease(release), (*releaseRequest)(&release)},
	} {
		golden(t, s.name+".v6", s.entry)
		if got, err := decoded(s.entry); err != nil || !reflect.DeepEqual(got, s.want) {
			t.Errorf("%s: got %+v, %v; want %+v", s.name, got, err, s.want)
		}
		if err := level5.Check(s.entry); err == nil || !strings.Contains(err.Error(), "level 6") {
			t.Errorf("%s at level 5: got %v, want an error that names level 6", s.name, err)
		}
	}
}
