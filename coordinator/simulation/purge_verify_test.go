package simulation

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// addSidecar starts a sidecar that scans a server's disk. configure may be nil.
func (s *script) addSidecar(on *server, configure func(*sidecar)) *sidecar {
	sc := on.startSidecar(configure)
	s.t.Cleanup(sc.stop)
	s.runFor(5 * time.Second)
	return sc
}

// fillUnreported stores prompts that the index never learns of, as if they were from before kvctrl.
func (s *script) fillUnreported(on *server, prompts int) []mpmodel.Object {
	on.reportFault = reportsLost
	objects := s.fill(on, prompts)
	on.stop(false)
	on.reportFault = reportsDelivered
	on.start()
	s.runFor(10 * time.Second)
	return objects
}

// wantVerification compares the latest purge's verification with the stores that it should have missed.
func (s *script) wantVerification(verified bool, unverified ...string) purge.Progress {
	s.t.Helper()
	job, _ := s.directory().Job(s.oracle.purges[len(s.oracle.purges)-1].id)
	got := job.PurgeProgress
	if got.Verified != verified || !slices.Equal(got.Unverified, unverified) {
		s.t.Errorf("got verified %t with the unverified stores %q, want %t with %q", got.Verified, got.Unverified,
			verified, unverified)
	}
	return got
}

// wantVerified checks that the latest purge has verified all stores.
func (s *script) wantVerified() purge.Progress {
	s.t.Helper()
	return s.wantVerification(true)
}

// wantUnverified checks that the latest purge is not verified, and which stores it could not inspect.
func (s *script) wantUnverified(stores ...string) purge.Progress {
	s.t.Helper()
	return s.wantVerification(false, stores...)
}

// inPhase calls do once, when the latest purge has reached a phase.
func (s *script) inPhase(phase purge.Phase, do func()) {
	s.every(fixed(10*time.Millisecond), func() bool {
		reached := func(job directory.Job) bool { return job.PurgeProgress.Phase == phase }
		if !slices.ContainsFunc(s.directory().ActiveJobs(), reached) {
			return true
		}
		do()
		return false
	})
}

// newSinglePoolScript returns a script, and a server that it has added, which keeps its chunks only in an L2 pool.
func newSinglePoolScript(t *testing.T, adapter string) (*script, *server) {
	s := newScript(t, "")
	return s, s.addPool(adapter, 1)[0]
}

// runPurge purges the tenant without a salt, and returns the finished job.
func (s *script) runPurge() directory.Job {
	s.t.Helper()
	done, await := s.finished()
	s.operator.purge(purge.Spec{BySalt: true}, done)
	return await()
}

func TestPurge_VerifiesDisks(t *testing.T) {
	checkPurgeOfUnreportedFiles(t)
	checkPurgeWithUnreliableScans(t)
	checkPurgeWithSlowOrInterruptedScans(t)
}

func checkPurgeOfUnreportedFiles(t *testing.T) {
	nothingMatched := []purge.Finding{{Reason: purge.NothingMatched}}
	for _, adapter := range []string{"fs", "fs_native"} {
		t.Run(adapter+" has files that were never reported", func(t *testing.T) {
			s, server := newSinglePoolScript(t, adapter)
			s.addSidecar(server, nil)
			s.fillUnreported(server, 2)
			s.fill(server, 1)
			s.wantPurge("success")
			if got := s.wantVerified(); got.DeletedKeys != 300 || len(got.Warnings) > 0 { // 100 keys per prompt
				t.Errorf("got %+v, want 300 deleted keys and no warning", got)
			}
			s.wantInL2(server, 0)

			s.wantPurge("success")
			if got := s.wantVerified().Warnings; !slices.Equal(got, nothingMatched) {
				t.Errorf("got the warnings %v for a repeated purge, want %v", got, nothingMatched)
			}
		})
		t.Run(adapter+" keeps some files", func(t *testing.T) {
			s, server := newSinglePoolScript(t, adapter)
			s.addSidecar(server, nil)
			stuck := s.fillUnreported(server, 1)[:7]
			s.fill(server, 1)
			failDeletes(server, stuck)
			if job := s.runPurge(); job.Result.Cause == "" {
				t.Errorf("got %+v, want a failure", job.PurgeProgress)
			}
			// Only fs_native confirms the deletes, so that the purge gets as far as the scan.
			var unverified []string
			if adapter == "fs" {
				unverified = []string{"mp-2/fs"}
			}
			// The two prompts have 200 keys, of which 7 are stuck.
			if got := s.wantUnverified(unverified...); got.DeletedKeys != 193 || got.LeftKeys != 7 {
				t.Errorf("got %d deleted keys and %d left, want 193 and 7", got.DeletedKeys, got.LeftKeys)
			}
		})
	}
	t.Run("a loss of reports shows only after the first scan", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "fs")
		s.addSidecar(server, nil)
		s.fill(server, 1)
		s.runFor(10 * time.Minute) // The sidecar then waits for its next regular scan.
		server.reportFault = reportsLost
		s.fill(server, 1)
		server.reportFault = reportsDelivered
		s.wantPurge("success")
		s.wantVerified()
		s.wantInL2(server, 0)
	})
	t.Run("the repeated scan is slow and finds more files", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "fs")
		sidecar := s.addSidecar(server, nil)
		s.fill(server, 1)
		s.runFor(10 * time.Minute)
		s.inPhase(purge.PhaseDelete, func() {
			sidecar.listingTime = 50 * time.Second
			server.process.cache.Store(s.time(), s.newPrompt(dense, "", make([]int64, 500*chunkSize)).Prompt)
			server.process.cache.ReportFailed(server.process.cache.TakeReport(s.time()))
		})
		server.reportFault = reportsLost
		s.fill(server, 1)
		server.reportFault = reportsDelivered
		s.wantPurge("success")
		s.wantInL2(server, 0)
	})
}

func checkPurgeWithUnreliableScans(t *testing.T) {
	t.Run("a purge that gives up has inspected nothing", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "fs")
		s.addSidecar(server, nil)
		s.fill(server, 1)
		server.stop(false)
		s.runPurge()
		s.wantUnverified("mp-2/fs")
	})
	t.Run("a scan before the purge verifies nothing", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "fs")
		s.fill(server, 1)
		s.wantPurge("success")
		s.wantUnverified("mp-2/fs")
	})
	t.Run("the purge empties a directory that only its files have confirmed", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "fs")
		s.addSidecar(server, func(sc *sidecar) { sc.location = diskscan.UnknownLocation })
		s.runFor(10 * time.Minute)
		s.fill(server, 1)
		s.wantPurge("success")
		s.wantVerified()
	})
	for _, location := range []diskscan.Location{diskscan.UnknownLocation, diskscan.SamePath} {
		t.Run(fmt.Sprint("the sidecar has the wrong mount in location ", location), func(t *testing.T) {
			s, server := newSinglePoolScript(t, "fs")
			s.addSidecar(server, func(sc *sidecar) { sc.wrongMount, sc.location = true, location })
			s.fillUnreported(server, 1)
			s.fill(server, 1)
			s.wantPurge("success, not_listed mp-2/fs")
			s.wantUnverified("mp-2/fs")
		})
	}
	t.Run("temporary files", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "fs")
		s.addSidecar(server, nil)
		object := s.fill(server, 1)[0]
		others := object
		others.Salt = "other"
		server.leaveTemporaryFile(others)
		s.wantPurge("success")
		s.wantVerified()

		server.leaveTemporaryFile(object)
		s.wantPurge("success, leftover_files mp-2/fs")
		s.wantUnverified()
	})
}

func checkPurgeWithSlowOrInterruptedScans(t *testing.T) {
	t.Run("a scan takes minutes", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "fs")
		s.fill(server, 1)
		kept := s.newPrompt(dense, "other", make([]int64, 100*chunkSize))
		server.process.cache.Store(s.time(), kept.Prompt)
		s.addSidecar(server, nil).listingTime = 2 * time.Minute
		s.wantPurge("success")
		s.wantVerified()
		s.wantInL2(server, 100)
	})
	t.Run("the deletes take a minute", func(t *testing.T) {
		s := newScript(t, "")
		for _, delay := range []time.Duration{30 * time.Second, time.Minute} {
			server := s.addPool("fs", 1)[0]
			s.addSidecar(server, nil)
			failDeletes(server, s.fill(server, 1))
			s.inPhase(purge.PhaseDelete, func() { s.after(delay, func() { failDeletes(server, nil) }) })
		}
		s.wantPurge("success")
		s.wantVerified()
	})
	t.Run("the sidecar exits", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "fs")
		s.fill(server, 1)
		s.inPhase(purge.PhaseErase, s.addSidecar(server, nil).stop)
		s.wantPurge("success, not_listed mp-2/fs")
		s.wantUnverified("mp-2/fs")
	})
	t.Run("the leader changes", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "fs")
		s.fill(server, 1)
		s.addSidecar(server, nil)
		s.inPhase(purge.PhaseVerify, s.restartLeaderSoon)
		s.wantPurge("success")
		s.wantVerified()
	})
	t.Run("a server of a shared pool has no sidecar", func(t *testing.T) {
		s := newScript(t, "")
		servers := s.addPool("fs", 2)
		s.fill(servers[0], 1)
		s.addSidecar(servers[0], nil)
		s.wantPurge("success")
		s.wantUnverified("shared/fs on mp-3")

		s.fill(servers[1], 1)
		s.addSidecar(servers[1], nil)
		s.wantPurge("success")
		s.wantVerified()
	})
}

func (s *script) restartLeaderSoon() {
	s.cluster.depose()
	s.after(time.Second, func() { s.cluster.elect(1) })
}

func TestPurge_VerifiesListedStores(t *testing.T) {
	t.Run("a bucket has objects that were never reported", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "s3")
		s.fillUnreported(server, 25)
		s.wantPurge("success")
		if got := s.wantVerified(); got.DeletedKeys != 2500 {
			t.Errorf("got %d deleted keys, want 2500", got.DeletedKeys)
		}
		s.wantInL2(server, 0)
	})
	t.Run("a bucket keeps objects that were never reported", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "s3")
		failDeletes(server, s.fillUnreported(server, 1)[:7])
		s.wantPurge("failure, still_present mp-2/s3 7")
		s.wantUnverified()
	})
	t.Run("two buckets with the same objects look like one pool", func(t *testing.T) {
		s := newScript(t, "")
		config := baseConfig([]mpmodel.Engine{dense}, 1000, objectBytes)
		config.Adapter, config.BufferOnly, config.SharedL2 = "s3", true, true
		zones := []*server{s.addServer(config), s.addServer(config)}
		for _, server := range zones {
			s.oracle.history(server).diskUnknowable = true
			server.start()
			s.runFor(10 * time.Second)
			s.store(server, dense, 1)
		}
		s.runFor(3 * time.Second)
		s.wantPurge("success")
		s.wantVerified()
		s.wantInL2(zones[0], 0)
		s.wantInL2(zones[1], 0)
	})
	t.Run("a store cannot be listed", func(t *testing.T) {
		s := newScript(t, "")
		s.fill(s.addPool("valkey", 1)[0], 1)
		s.repairPool(directory.Pool{Instance: "mp-2", Backend: "valkey"}, false, directory.Unlistable)
		s.runPurge()
		s.wantUnverified("mp-2/valkey")
	})
	t.Run("a server joins during the verification", func(t *testing.T) {
		s := newScript(t, "fs")
		s.store(s.a, dense, 1)
		s.addSidecar(s.a, nil).listingTime = 10 * time.Second
		kept := s.newPrompt(dense, "other", make([]int64, 8*chunkSize)) // enough to confirm the directory
		s.a.process.cache.Store(s.time(), kept.Prompt)
		s.inPhase(purge.PhaseVerify, s.addServer(s.b.config).start)
		s.wantPurge("success")
		s.wantUnverified("mp-2")
	})
}
