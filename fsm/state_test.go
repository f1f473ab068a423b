package fsm

import (
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"testing"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// TestState_Golden tests that the encoding and the digest of a fully populated state are fixed for each format level,
// because replicas of different releases exchange both.
func TestState_Golden(t *testing.T) {
	for level := registry.Level1; level <= registry.NewestLevel; level++ {
		state := filled[registry.State]()
		state.Level = level
		got := fmt.Sprintf("%sdigest %v\n", hexLines(appendState(nil, &state)), state.Digest())
		file := filepath.Join("testdata", "states", fmt.Sprintf("filled.v%d.golden", level))
		if *update {
			if err := os.WriteFile(file, []byte(got), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		want, err := os.ReadFile(file)
		if err != nil || got != string(want) {
			t.Errorf("level %d (error %v): got\n%swant\n%s", level, err, got, want)
		}
	}
}

// TestState_EveryField tests that every field of the state survives a round trip, and that a truncated state is
// rejected.
func TestState_EveryField(t *testing.T) {
	want := filled[registry.State]()
	want.Level = registry.NewestLevel
	b := appendState(nil, &want)
	r := codec.Reader{Data: b}
	got := readState(&r, want.Level)
	if r.Err != nil || !reflect.DeepEqual(*got, want) {
		t.Errorf("%v\ngot  %+v\nwant %+v", r.Err, *got, want)
	}
	for n := range b {
		r := codec.Reader{Data: b[:n]}
		readState(&r, want.Level)
		if r.Err == nil {
			t.Errorf("truncated to %d of %d bytes: got no error, want one", n, len(b))
		}
	}
}
