package disk

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
)

// textState is a state machine whose state is a snapshot's text.
type textState struct {
	raft.BatchingFSM
	text []byte
}

func (s *textState) Restore(from io.ReadCloser) (err error) {
	s.text, err = io.ReadAll(from)
	return err
}

// A directory is read whatever its name, and nothing is believed of a damaged record of what was committed.
func TestReadDir(t *testing.T) {
	path := filepath.Join(t.TempDir(), "a[1]*b")
	if _, err := (NewDir{Path: path, NodeID: "n1", Index: 7, Term: 2}).Prepare(strings.NewReader("state")); err != nil {
		t.Fatal(err)
	}
	whole := string(EntryID{Index: 7, Term: 2}.appendText(nil))
	for text, committed := range map[string]uint64{whole: 7, strings.Replace(whole, "7", "9", 1): 0, "": 0} {
		if err := os.WriteFile(filepath.Join(path, CommittedFile), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		state := &textState{}
		d, err := ReadDir(path, state)
		if err != nil {
			t.Fatal(err)
		}
		if len(d.Snapshots) != 1 || string(state.text) != "state" || len(d.Servers) != 1 || d.Committed != committed {
			t.Errorf("%q: %+v with the state %q, want it as it was prepared, and entry %d committed", text, d,
				state.text, committed)
		}
	}
}
