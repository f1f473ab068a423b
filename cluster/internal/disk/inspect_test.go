package disk

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/testutil"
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

// TestReadDir tests that ReadDir reads a directory whose name contains glob characters, and ignores a damaged or empty
// commit index file.
func TestReadDir(t *testing.T) {
	path := filepath.Join(testutil.MemoryDir(t), "a[1]*b")
	if _, err := (NewDir{Path: path, NodeID: "n1", Index: 7, Term: 2}).Prepare(strings.NewReader("state")); err != nil {
		t.Fatal(err)
	}
	valid := string(EntryID{Index: 7, Term: 2}.appendText(nil))
	for text, committed := range map[string]uint64{valid: 7, strings.Replace(valid, "7", "9", 1): 0, "": 0} {
		testutil.Must(t, os.WriteFile(filepath.Join(path, CommittedFile), []byte(text), 0o600))
		state := &textState{}
		d, err := ReadDir(path, state)
		testutil.Must(t, err)
		if len(d.Snapshots) != 1 || string(state.text) != "state" || len(d.Servers) != 1 || d.Committed != committed {
			t.Errorf("%q: got %+v with state %q, want one snapshot, one server and commit index %d", text, d,
				state.text, committed)
		}
	}
}
