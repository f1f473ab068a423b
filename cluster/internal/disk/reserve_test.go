package disk

import (
	"errors"
	"syscall"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestSnapshots_RespectTheReserve tests that a snapshot that would use the reserved disk space first tries to free
// space, and then fails without removing the newest complete snapshot.
func TestSnapshots_RespectTheReserve(t *testing.T) {
	d := &Dir{Path: testutil.MemoryDir(t)}
	madeRoom := 0
	write := func(reserve int64, index uint64) error {
		store, err := d.OpenSnapshots(reserve, func() { madeRoom++ }, nil, hclog.NewNullLogger())
		testutil.Must(t, err)
		sink, err := store.Create(raft.SnapshotVersionMax, index, 1, raft.Configuration{}, 1, &raft.InmemTransport{})
		testutil.Must(t, err)
		if _, err := sink.Write(make([]byte, 2<<20)); err != nil {
			return errors.Join(err, sink.Cancel())
		}
		return sink.Close()
	}
	if err := errors.Join(write(1, 1), write(1, 2)); err != nil || madeRoom != 0 {
		t.Fatalf("with enough space: got %v and %d attempts to free space, want success and 0", err, madeRoom)
	}
	if err := write(1<<60, 3); !errors.Is(err, syscall.ENOSPC) || madeRoom != 1 {
		t.Errorf("without space: got %v and %d attempts to free space, want ENOSPC and 1", err, madeRoom)
	}
	store, _ := d.OpenSnapshots(0, nil, nil, hclog.NewNullLogger())
	if list, err := store.List(); err != nil || len(list) != 1 || list[0].Index != 2 {
		t.Errorf("got the snapshots %v (%v), want only the newest complete one", list, err)
	}
}
