package e2e

import (
	"errors"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// wholeLog keeps all entries, so that what workers sent can be compared with them.
var wholeLog = ClusterOptions{Args: []string{"--log-bytes-snapshot", "268435456"}}

// TestCrash_UnderLoad kills a single replica under load: at any moment, then three times more
// before it has started, and while it writes a snapshot.
//
//test:race nightly
func TestCrash_UnderLoad(t *testing.T) {
	t.Parallel()
	rounds := 3
	if !testutil.Long() {
		rounds = 1
	}
	faultTest{single: true, options: wholeLog, inject: func(t *testing.T, c *Cluster, l *clusterLoad) {
		r := c.Leader()
		for range rounds {
			c.mustPost(r, http.StatusOK, "/admin/snapshot", nil) // the next start is from it and what follows
			<-time.After(100*time.Millisecond + rand.N(400*time.Millisecond))
			r.Kill()
			for range 3 {
				r.Relaunch()
				<-time.After(rand.N(250 * time.Millisecond))
				r.Kill()
			}
			r.Restart()
			killWhileSnapshotting(t, l.clients[0])
			r.Restart()
			if left := unfinishedSnapshots(t, r); len(left) > 0 {
				t.Errorf("unfinished snapshots are left after the start: %q", left)
			}
		}
	}}.run(t)
}

// TestCrash_AfterDrain checks that if nothing was in flight, nothing is lost and no worker is
// asked for a sync.
//
//test:race nightly
func TestCrash_AfterDrain(t *testing.T) {
	t.Parallel()
	faultTest{single: true, options: wholeLog, drained: true, inject: drainAndKillAll, rounds: 1}.run(t)
}

// killWhileSnapshotting kills a replica that takes one snapshot after another, and leaves an unfinished snapshot in its
// data directory. On a busy machine, the kill can fall between two snapshots.
func killWhileSnapshotting(t *testing.T, c *client) {
	t.Helper()
	asked := make(chan struct{})
	go func() { // ends when a request fails, which it does with the process
		defer close(asked)
		for {
			if _, _, err := c.post("/admin/snapshot", nil); err != nil {
				return
			}
		}
	}()
	for began := time.Now(); time.Since(began) < 5*time.Second; { // without a pause: they last for milliseconds
		if len(unfinishedSnapshots(t, c.r)) > 0 {
			break
		}
	}
	c.r.Kill()
	<-asked
	if len(unfinishedSnapshots(t, c.r)) > 0 {
		return
	}
	t.Log("the kill missed the snapshots, so the test leaves an unfinished one itself")
	dir := filepath.Join(c.r.DataDir, "snapshots", "1-1-1.tmp")
	err := errors.Join(os.Mkdir(dir, 0o700), os.WriteFile(filepath.Join(dir, "state.bin"), []byte("cut"), 0o600))
	if err != nil {
		t.Fatal(err)
	}
}

func unfinishedSnapshots(t *testing.T, r *Replica) []string {
	t.Helper()
	left, err := filepath.Glob(filepath.Join(r.DataDir, "snapshots", "*.tmp"))
	if err != nil {
		t.Fatal(err)
	}
	return left
}
