package e2e

import (
	"errors"
	"net/http"
	"runtime/debug"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// recommendedMemory returns the bytes that docs/mp/sizing.md recommends for a replica that publishes KV events, if each
// chunk has one placement.
func recommendedMemory(chunks int) uint64 {
	const base, perPlacement, perChunk, perPublishedChunk = 1 << 30, 200, 350, 450
	return base + uint64(chunks)*(perPlacement+perChunk+perPublishedChunk)
}

// BenchmarkSnapshotInstallUnderMemoryLimit checks the recommendation of docs/mp/sizing.md in its worst case. A follower
// that holds a full index is paused while the fleet replaces all of its chunks. It then installs the leader's snapshot
// next to its old state, and updates a router. Run it with -benchtime 1x, and set the size with -fleet-chunks.
//
// The limit is RLIMIT_DATA, which needs no privileges. It is stricter than a container's limit, because it also counts
// memory that is mapped but never touched.
func BenchmarkSnapshotInstallUnderMemoryLimit(b *testing.B) {
	const servers = 16
	defer debug.SetGCPercent(debug.SetGCPercent(400))
	for b.Loop() {
		c := StartCluster(b, 3, ClusterOptions{Coordinator: true, Args: []string{"--health-check-interval", "0"}})
		leader, followers := c.Roles()
		limited, limit := followers[0], recommendedMemory(*fleetChunks)
		mapFile, endpoints := writeEventsMap(b, servers)
		limited.Terminate()
		limited.Restart(append([]string{"--kv-events-map", mapFile}, limited.opts.Args...)...)
		if err := unix.Prlimit(limited.Pid(), unix.RLIMIT_DATA, &unix.Rlimit{Cur: limit, Max: limit}, nil); err != nil {
			b.Fatal(err)
		}
		router := countEvents(b, endpoints)
		f := startChatFleet(b, servers, leader)
		awaitRouter := func() {
			c.Converge()
			if known := router.await(b.Context(), f.copies(), fleetTimeout(*fleetChunks)); known != 1 {
				b.Fatalf("the router knows %.2f%% of the copies; the replica's log ends with:\n%s", 100*known,
					tail(limited.Log(), 2000))
			}
		}
		f.chat(*fleetChunks, 1024)
		awaitRouter()
		before, restores := usageOf(limited), strings.Count(limited.Log(), "snapshot restored")

		limited.Pause()
		f.chat(*fleetChunks, 1024)
		for range 2 { // The log is kept back to the previous snapshot.
			f.Server(0).Serve((&conversation{}).prompt()) // A snapshot needs a new entry.
			f.report()
			for _, r := range c.Live() {
				c.mustPost(r, http.StatusOK, "/admin/snapshot", nil)
			}
		}
		peak := peakUsage(b, limited, func() {
			limited.Resume()
			Eventually(b, fleetTimeout(*fleetChunks), "the snapshot is installed", func() error {
				if !limited.Running() {
					b.Fatalf("the replica has exited:\n%s", tail(limited.Log(), 8000))
				}
				if strings.Count(limited.Log(), "snapshot restored") == restores {
					return errors.New("the log mentions no new snapshot")
				}
				return nil
			})
			limited.AwaitReady()
			awaitRouter()
		})
		b.ReportMetric(float64(limit>>20), "limit-MiB")
		b.ReportMetric(float64(before.memory>>20), "anon-MiB")
		b.ReportMetric(float64(peak.memory>>20), "peak-anon-MiB")
		b.ReportMetric(float64(peak.disk>>20), "peak-disk-MiB")
	}
}
