package disk

import (
	"os"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestCommitted_RoundTripAndCorruption tests that Load returns the last saved entry, and rejects any damaged file. A
// wrong index could make a replica apply an uncommitted entry.
func TestCommitted_RoundTripAndCorruption(t *testing.T) {
	dir := &Dir{Path: testutil.MemoryDir(t)}
	open := func() *Committed {
		t.Helper()
		c, err := dir.OpenCommitted()
		testutil.Must(t, err)
		t.Cleanup(func() { _ = c.Close() })
		return c
	}
	c := open()
	if e, err := c.Load(); err != nil || e != (EntryID{}) {
		t.Errorf("new file: got %+v, %v, want a zero entry", e, err)
	}
	want := EntryID{Index: 1<<64 - 1, Term: 7}
	for _, e := range []EntryID{{5, 6}, {12345, 7}, want} {
		testutil.Must(t, c.Save(e))
	}
	if e, err := open().Load(); err != nil || e != want { // as after a kill: c is still open
		t.Errorf("got %+v, %v, want %+v", e, err, want)
	}
	good, err := os.ReadFile(dir.File(CommittedFile))
	testutil.Must(t, err)
	for at := range good {
		bad := append([]byte(nil), good...)
		bad[at] ^= 1
		testutil.Must(t, os.WriteFile(dir.File(CommittedFile), bad, 0o600))
		if e, err := open().Load(); err == nil {
			t.Errorf("byte %d changed: got %+v, want an error", at, e)
		}
	}
	for _, size := range []int{1, len(good) / 2, len(good) - 1} {
		testutil.Must(t, os.WriteFile(dir.File(CommittedFile), good[:size], 0o600))
		if e, err := open().Load(); err == nil {
			t.Errorf("truncated to %d bytes: got %+v, want an error", size, e)
		}
	}
}

func BenchmarkCommittedOnDisk(b *testing.B) {
	c, err := (&Dir{Path: b.TempDir()}).OpenCommitted()
	if err != nil {
		b.Fatal(err)
	}
	defer c.Close()
	for i := range b.N {
		if err := c.Save(EntryID{uint64(i), 1}); err != nil {
			b.Fatal(err)
		}
	}
}
