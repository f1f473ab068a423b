package servers

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/purge"
)

// The server has a local disk and an NFS directory, and LMCache sends every delete for fs to the disk.
func TestPurge_KeepsTheKeysOfASecondAdapter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{}, "a")
		f.store(chunks.Holder{Instance: "a", Backend: "fs"}, "t", "0102")
		f.store(chunks.Holder{Instance: "a", Backend: "fs", Shared: true}, "t", "030405")
		defer f.lead()()
		spec := purge.Spec{BySalt: true, Salt: "t"}
		id, err := f.StartPurge(t.Context(), NewEventID("purge"), spec)
		if err != nil {
			t.Fatal(err)
		}
		for !strings.Contains(f.takeDeletes(), "01/0 02/0") && len(f.dir.ActiveJobs()) > 0 {
			time.Sleep(time.Second)
		}
		f.reportDeletes(chunks.Holder{Instance: "a", Backend: "fs"}, "0102")
		time.Sleep(10 * time.Minute)
		job, _ := f.dir.Job(id)
		if job.Result.Cause != purge.Unmanaged || job.PurgeProgress.Obstacles[0].Subject != "shared/fs" ||
			f.numL2Keys() != 3 {
			t.Errorf("got %+v and %d keys, want a failure that leaves the 3 keys of shared/fs", job, f.numL2Keys())
		}
	})
}
