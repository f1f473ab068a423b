package coordinator

import (
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

func TestEncodeReports_RotatesTokenIDsAtHalfOfANonzeroMemoryLimit(t *testing.T) {
	d := &directory.Directory{}
	d.Apply(&directory.Batch{Type: directory.Store,
		Contents: []directory.ChunkTokens{{Hash: []byte("hash"), Tokens: make([]uint32, 1000)}}})
	before, bytes := d.CurrentGeneration()
	for memory, want := range map[int64]uint64{0: before, 3 * bytes: before, 2 * bytes: before + 1} {
		v, err := decoded(EncodeReports(d, memory, nil))
		if e, ok := v.(*events); !ok || err != nil || e.generation != want {
			t.Errorf("memory %d: %+v, %v, want generation %d", memory, v, err, want)
		}
	}
}
