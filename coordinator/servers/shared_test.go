package servers

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// TestCompareShared: a shared pool is listed an hour after something was deleted there, because another server than the
// one that was asked may have stored it again without a report. One whose adapters report every store is not.
func TestCompareShared(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{Every: 5 * time.Second, Ratio: 1, Watermark: 1}, "a", "b")
		s3, native := directory.Pool{Backend: "s3"}, directory.Pool{Backend: "fs_native"}
		f.store(chunks.Holder{Instance: "a", Backend: "s3", Shared: true}, "t", 0, "01")
		f.store(chunks.Holder{Instance: "b", Backend: "s3", Shared: true}, "t", 0, "02")
		f.store(chunks.Holder{Instance: "a", Backend: "fs_native", Shared: true}, "t", 0, "01")
		listed := func() { // what was there before the first report
			for _, p := range []directory.Pool{s3, native} {
				f.commit(coordinator.EncodeRepair(directory.Repair{Pool: p, Step: directory.Unlistable}))
			}
		}
		doubted := func(after time.Duration, when string, want bool) {
			t.Helper()
			time.Sleep(after)
			synctest.Wait()
			if _, lost := f.dir.Loss(s3); lost != want {
				t.Errorf("%s: s3 is to be listed: %t", when, lost)
			}
			if _, lost := f.dir.Loss(native); lost {
				t.Errorf("%s: fs_native is to be listed", when)
			}
		}
		listed()
		end := f.lead()
		defer func() { end() }()
		doubted(2*time.Hour, "nothing was deleted", false)
		f.commit(coordinator.EncodeQuota("t", 0))
		doubted(50*time.Minute, "soon after an eviction", false)
		_, err := f.Delete(t.Context(), Request{EventID: "by hand", Kind: registry.CommandDelete, Server: "a"},
			nil, 0, 0)
		if err != nil {
			t.Error(err)
		}
		doubted(12*time.Minute, "an hour after the first delete", true)
		listed()
		doubted(30*time.Minute, "soon after that", false)
		end()
		doubted(time.Hour, "without a leader", false)
		end = f.lead()
		doubted(2*time.Minute, "an hour after the last delete", true)
		listed()
		doubted(3*time.Hour, "once", false)
	})
}
