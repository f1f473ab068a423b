package servers

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/registry"
)

// Another server may have stored a deleted key again without a report. Native adapters report every store,
// so their pools need no repair.
func TestSharedPool_IsRepairedAnHourAfterDeletes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{Interval: 5 * time.Second, Ratio: 1, Watermark: 1}, "a", "b")
		s3, native := directory.Pool{Backend: "s3"}, directory.Pool{Backend: "fs_native"}
		f.store(chunks.Holder{Instance: "a", Backend: "s3", Shared: true}, "t", "01")
		f.store(chunks.Holder{Instance: "b", Backend: "s3", Shared: true}, "t", "02")
		f.store(chunks.Holder{Instance: "a", Backend: "fs_native", Shared: true}, "t", "01")
		clearLosses := func() {
			for _, p := range []directory.Pool{s3, native} {
				f.commit(mpfsm.EncodeRepair(directory.Repair{Pool: p, Step: directory.Unlistable}))
			}
		}
		wantRepairAfter := func(after time.Duration, when string, want bool) {
			t.Helper()
			time.Sleep(after)
			synctest.Wait()
			if _, lost := f.dir.IncompletePool(s3); lost != want {
				t.Errorf("%s: s3 needs a repair: got %t, want %t", when, lost, want)
			}
			if _, lost := f.dir.IncompletePool(native); lost {
				t.Errorf("%s: fs_native needs a repair, want none", when)
			}
		}
		clearLosses()
		end := f.lead()
		defer func() { end() }()
		wantRepairAfter(2*time.Hour, "nothing was deleted", false)
		f.commit(mpfsm.EncodeQuota("t", 0))
		f.wantDeletesAfter(8*time.Second, "the eviction", "a fs_native: 01/0; a s3: 01/0; b: 02/0")
		f.reportDeletes(chunks.Holder{Instance: "a", Backend: "s3", Shared: true}, "01")
		f.reportDeletes(chunks.Holder{Instance: "b", Backend: "s3", Shared: true}, "02")
		f.reportDeletes(chunks.Holder{Instance: "a", Backend: "fs_native", Shared: true}, "01")
		wantRepairAfter(50*time.Minute, "soon after an eviction", false)
		_, err := f.Delete(t.Context(), Request{EventID: "by hand", Kind: registry.CommandDelete, Server: "a"},
			Selection{})
		if err != nil {
			t.Error(err)
		}
		wantRepairAfter(12*time.Minute, "an hour after the first delete", true)
		clearLosses()
		wantRepairAfter(30*time.Minute, "soon after that", false)
		end()
		wantRepairAfter(time.Hour, "without a leader", false)
		end = f.lead()
		wantRepairAfter(2*time.Minute, "an hour after the last delete", true)
		clearLosses()
		wantRepairAfter(3*time.Hour, "once", false)
	})
}
