package simulation

import (
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

// The tests in this file script the layouts that random seeds rarely draw.

type layoutScript struct {
	*layout
	t *testing.T
}

func withLayout(t *testing.T, test func(l layoutScript)) {
	synctest.Test(t, func(t *testing.T) {
		l := newLayout(1, true)
		defer l.stop()
		l.engines = []mpmodel.Engine{dense}
		l.cluster.elect(0)
		test(layoutScript{l, t})
		if l.violation != "" {
			t.Error(l.violation)
		}
		if t.Failed() {
			t.Log("\n" + l.trace.String())
		}
	})
}

// setLimit elects a leader that limits each pool to a number of objects.
func (l layoutScript) setLimit(objects int64) {
	l.storage.Limits = map[string]int64{l2policy.AnyAdapter: objects * objectBytes}
	l.cluster.depose()
	l.cluster.elect(0)
}

// newMount returns a new share or bucket.
func (l layoutScript) newMount(adapter, path string) *mount {
	st := l.newStore(adapter, path)
	st.id.ID = "net:" + st.name
	return &mount{store: st, path: path}
}

// start starts a server, with an agent if it has a directory, and lets it store a prompt of two chunks for tenant "a".
// Each chunk is one file.
func (l layoutScript) start(s *server) *server {
	s.start()
	if st := s.mount.store; st.isDirectory() {
		l.sidecars[s] = s.startStoreSidecar(rightDirectory, st, diskscan.SameDirectory, time.Minute)
	}
	l.runFor(10 * time.Second)
	s.process.cache.Store(l.time(), l.newPrompt(dense, "a", make([]int64, 2*chunkSize)).Prompt)
	l.runFor(10 * time.Second)
	return s
}

// wantPurge purges the prompt's tenant, and compares the stores that the purge could not verify.
func (l layoutScript) wantPurge(unverified ...string) {
	l.t.Helper()
	l.operator.purge(purge.Spec{BySalt: true, Salt: "a"}, l.track(func(job directory.Job) {
		got := job.PurgeProgress
		if got.Verified != (len(unverified) == 0) || !slices.Equal(got.Unverified, unverified) {
			l.t.Errorf("got %+v, want the unverified stores %q", got, unverified)
		}
	}))
	l.awaitJobs()
}

// Both pools list the files, and the server that is asked second has nothing left to delete or to report.
func TestLayouts_PurgeVerifiesAnUndeclaredShare(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		share := l.newMount("fs_native", "/l2")
		l.start(l.addMember(share, "fs_native", false))
		l.start(l.addMember(share, "fs_native", false))
		l.wantPurge()
	})
}

func TestLayouts_PurgeIsNotVerifiedWhileAReplacedStoreMayHaveData(t *testing.T) {
	for _, tt := range []struct {
		name, adapter, newPath string
		shared, hasOtherServer bool
		unverified             []string
	}{
		{name: "another disk", adapter: "fs", newPath: "/l2", unverified: []string{"mp-0/fs"}},
		{name: "another path", adapter: "fs", newPath: "/new", unverified: []string{"mp-0/fs"}},
		{name: "another bucket", adapter: "s3", newPath: "/new", unverified: []string{"mp-0/s3"}},
		{name: "another share", adapter: "fs", newPath: "/l2", shared: true, unverified: []string{"shared/fs on mp-0"}},
		{name: "another share and path", adapter: "fs", newPath: "/new", shared: true,
			unverified: []string{"shared/fs on mp-0"}},
		{name: "a share that is still in use", adapter: "fs", newPath: "/l2", shared: true, hasOtherServer: true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			withLayout(t, func(l layoutScript) {
				s := l.start(l.addMember(l.newMount(tt.adapter, "/l2"), tt.adapter, tt.shared))
				if tt.hasOtherServer {
					l.start(l.addMember(s.mount, tt.adapter, tt.shared))
				}
				l.stopSidecar(s)
				s.stop(true)
				s.mount = l.newMount(tt.adapter, tt.newPath)
				l.start(s)
				l.wantPurge(tt.unverified...)

				tomorrow := registry.Micros(l.time().Add(24 * time.Hour).UnixMicro())
				if left := pools.Replaced(l.directory(), tomorrow); len(left) > 0 {
					t.Errorf("got the replaced stores %+v after a day, want none", left)
				}
			})
		})
	}
}

func TestLayouts_PurgeVerifiesARenamedDirectory(t *testing.T) {
	for _, tt := range []struct {
		name              string
		servers           int
		shared, isRolling bool
	}{
		{name: "disk", servers: 1},
		{name: "share of one server", servers: 1, shared: true},
		{name: "share", servers: 3, shared: true},
		{name: "share in a rolling restart", servers: 3, shared: true, isRolling: true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			withLayout(t, func(l layoutScript) {
				before := l.newMount("fs", "/l2")
				var servers []*server
				for range tt.servers {
					servers = append(servers, l.start(l.addMember(before, "fs", tt.shared)))
				}
				for _, s := range servers {
					l.stopSidecar(s)
					s.stop(true)
					s.mount = &mount{store: before.store, path: "/renamed"}
					if tt.isRolling {
						l.start(s)
					}
				}
				if !tt.isRolling {
					for _, s := range servers {
						l.start(s)
					}
				}
				l.wantPurge()
			})
		})
	}
}

// The index of the previous disk exceeds the limit, and its oldest keys have files on the new disk too.
func TestLayouts_LimitSparesTheNewDiskOfAReturningServer(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		l.setLimit(10)
		s := l.start(l.addMember(l.newMount("fs", "/l2"), "fs", false))
		next := l.newMount("fs", "/l2")
		next.store.outsider.Store(l.time(), l.newPrompt(dense, "a", make([]int64, 2*chunkSize)).Prompt)

		s.process.cache.Store(l.time(), l.newPrompt(dense, "b", make([]int64, 12*chunkSize)).Prompt)
		l.stopSidecar(s)
		s.stop(true)
		l.runFor(time.Minute)
		s.mount = next
		l.start(s)
		if got := len(next.store.files); got != 2 {
			t.Errorf("got %d files on the new disk, want 2", got)
		}
	})
}

// Until its agent reports another store, the new server is in the pool of the one that has left.
func TestLayouts_LimitWaitsForTheAgentOfAPoolsOnlyServer(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		l.setLimit(10)
		old := l.start(l.addMember(l.newMount("fs", "/l2"), "fs", true))
		old.process.cache.Store(l.time(), l.newPrompt(dense, "b", make([]int64, 7*chunkSize)).Prompt)
		l.stopSidecar(old)
		old.stop(true)

		s := l.addMember(l.newMount("fs", "/l2"), "fs", true)
		s.start()
		s.process.cache.Store(l.time(), l.newPrompt(dense, "c", make([]int64, 8*chunkSize)).Prompt)
		l.runFor(25 * time.Second)
		if got := len(s.mount.store.files); got != 8 {
			t.Errorf("got %d files in the new store, want 8", got)
		}
	})
}

// Another server has the first bucket, but nothing can list that of the second adapter.
func TestLayouts_PurgeIsNotVerifiedWithoutTheStoreOfASecondAdapter(t *testing.T) {
	for _, tt := range []struct {
		shared, returns bool
		unverified      []string
	}{
		{unverified: []string{"mp-0/s3", "mp-1/s3"}},
		{shared: true, unverified: []string{"shared/s3 on mp-0"}},
		{shared: true, returns: true, unverified: []string{"shared/s3 on mp-0"}},
	} {
		withLayout(t, func(l layoutScript) {
			bucket := l.newMount("s3", "/first")
			both := &mount{store: bucket.store, path: bucket.path, second: l.newStore("s3", "/second")}
			s := l.start(l.addMember(both, "s3", tt.shared))
			l.start(l.addMember(bucket, "s3", tt.shared))
			s.stop(true)
			if tt.returns {
				s.mount = bucket
				s.start()
			}
			l.runFor(time.Minute)
			l.wantPurge(tt.unverified...)
		})
	}
}

// The second agent cannot confirm its directory yet, so the two pools have one ID but stay apart.
func TestLayouts_QuotaCountsADirectoryWithTwoPathsOnce(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		first := l.newMount("fs", "/l2")
		l.makeLocal(first.store)
		l.start(l.addMember(first, "fs", true))
		s := l.addMember(&mount{store: first.store, path: "/mnt/l2"}, "fs", true)
		s.start()
		l.sidecars[s] = s.startStoreSidecar(rightDirectory, first.store, diskscan.SamePath, time.Minute)
		l.setQuota("a", 3*objectBytes)
		l.runFor(time.Minute)
		if got := len(first.store.files); got != 2 {
			t.Errorf("got %d files, want 2", got)
		}
	})
}

// The new prompt exceeds the limit or the quota only together with the files that the purge is already deleting.
func TestLayouts_EvictionDoesNotCountWhatAPurgeIsDeleting(t *testing.T) {
	for name, restrict := range map[string]func(layoutScript){
		"limit": func(l layoutScript) { l.setLimit(12) },
		"quota": func(l layoutScript) { l.setQuota("a", 12*objectBytes) },
	} {
		t.Run(name, func(t *testing.T) {
			withLayout(t, func(l layoutScript) {
				other := mpmodel.Engine{Model: "other", Ranks: 1}
				l.engines = append(l.engines, other)
				restrict(l)
				s := l.start(l.addMember(l.newMount("fs", "/l2"), "fs", false))
				s.process.cache.Store(l.time(), l.newPrompt(other, "a", make([]int64, 6*chunkSize)).Prompt)
				l.runFor(time.Minute)
				s.process.cache.Store(l.time(), l.newPrompt(dense, "a", make([]int64, 3*chunkSize)).Prompt)
				l.runFor(time.Minute)

				s.slowDeletes = 8 * time.Second
				l.operator.purge(purge.Spec{Model: dense.Model}, l.track(func(directory.Job) {}))
				l.await(time.Minute, func() bool {
					jobs := l.directory().ActiveJobs()
					return len(jobs) > 0 && jobs[0].PurgeProgress.Phase == purge.PhaseDelete
				})
				s.process.cache.Store(l.time(), l.newPrompt(other, "a", slices.Repeat([]int64{1}, 5*chunkSize)).Prompt)
				l.awaitJobs()
				if got := len(s.mount.store.files); got != 11 { // the 6 and the 5 chunks of the other model
					t.Errorf("got %d files, want 11", got)
				}
			})
		})
	}
}

// The pool is shared/fs#2, but is shown without its number once it is the only one.
func TestLayouts_PurgeNamesAPoolAsStorageDoes(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		first := l.start(l.addMember(l.newMount("fs", "/first"), "fs", true))
		share := l.newMount("fs", "/second")
		l.start(l.addMember(share, "fs", true))
		l.stopSidecar(l.start(l.addMember(share, "fs", true)))
		l.stopSidecar(first)
		first.stop(true)
		first.config.SharedL2 = false
		l.start(first)
		l.wantPurge("shared/fs on mp-2")
	})
}

// Expiry removes the server's L1 from the index, although it is only cut off, and the other server covers the bucket.
func TestLayouts_PurgeIsNotVerifiedIfAServerExpiresDuringIt(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		bucket := l.newMount("s3", "/l2")
		s := l.start(l.addMember(bucket, "s3", true))
		l.start(l.addMember(bucket, "s3", true))
		s.rejectsDeletes = true
		l.operator.purge(purge.Spec{BySalt: true, Salt: "a"}, l.track(func(job directory.Job) {
			want := []purge.Finding{{Reason: purge.ServerExpired, Subject: s.id}}
			if got := job.PurgeProgress; got.Verified || !slices.Equal(got.Warnings, want) {
				t.Errorf("got %+v, want an unverified purge with the warnings %v", got, want)
			}
		}))
		l.await(time.Minute, func() bool {
			jobs := l.directory().ActiveJobs()
			return len(jobs) > 0 && jobs[0].PurgeProgress.Phase == purge.PhaseDelete
		})
		s.partitioned = true
		l.awaitJobs()
	})
}

// The first server leaves before it has stored anything, and before its bucket is listed.
func TestLayouts_SuccessorJoinsTheEmptyPoolOfItsBucket(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		l.start(l.addMember(l.newMount("s3", "/first"), "s3", true))
		bucket := l.newMount("s3", "/second")
		s := l.addMember(bucket, "s3", true)
		s.start()
		l.await(time.Minute, func() bool {
			return pools.Record(l.directory(), s.id, directory.Pool{Backend: "s3"}).Location != ""
		})
		s.stop(true)
		l.start(l.addMember(bucket, "s3", true))
		l.runFor(time.Minute)
		l.wantPurge()
	})
}

// The reports of the deletes are lost, so the index lists files although the directory is empty.
func TestLayouts_AgentAcceptsItsEmptiedDirectory(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		s := l.start(l.addMember(l.newMount("fs", "/l2"), "fs", false))
		s.reportFault = reportsLost
		s.process.cache.Delete(l.time(), slices.Collect(s.process.cache.Objects(mpmodel.L2)), "l2", false)
		l.runFor(2 * time.Minute)
		if got := l.staleFiles(s.mount.store); len(got) > 0 {
			t.Errorf("got the indexed files %v, want none", l.names(got...))
		}
	})
}

// The other server takes over the index meanwhile. Without /proc and without traffic, nothing else could confirm it.
func TestLayouts_ConfirmationOfAnUndeclaredShareSurvivesARestart(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		share := l.newMount("fs", "/l2")
		s := l.start(l.addMember(share, "fs", false))
		l.start(l.addMember(share, "fs", false))
		l.stopSidecar(s)
		s.stop(true)
		l.runFor(3 * time.Minute)
		s.start()
		l.sidecars[s] = s.startStoreSidecar(rightDirectory, share.store, diskscan.SamePath, time.Minute)
		l.runFor(time.Minute)
		l.wantPurge()
	})
}

// The second server's agent has reported the ID, but can confirm it only after the first server has left the share.
func TestLayouts_ReplacedStoreNeedsNoMarkIfAnotherServerHasItsID(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		share := l.newMount("fs", "/l2")
		s := l.start(l.addMember(share, "fs", false))
		other := l.addMember(share, "fs", false)
		other.start()
		l.sidecars[other] = other.startStoreSidecar(rightDirectory, share.store, diskscan.SamePath, time.Minute)
		l.stopSidecar(s)
		l.runFor(10 * time.Second)
		s.stop(true)
		s.mount = l.newMount("fs", "/l2")
		l.start(s)
		other.process.cache.Store(l.time(), l.newPrompt(dense, "b", make([]int64, diskscan.MinProof*chunkSize)).Prompt)
		l.runFor(3 * time.Minute)
		l.wantPurge()
	})
}

// The first process had no agent, so only the missing files show that the second one has another disk.
func TestLayouts_PurgeIsNotVerifiedIfAnUnidentifiedDiskWasReplaced(t *testing.T) {
	for _, tt := range []struct {
		shared     bool
		unverified []string // empty if the server keeps its disk
	}{
		{},
		{unverified: []string{"mp-0/fs"}},
		{shared: true},
		{shared: true, unverified: []string{"shared/fs on mp-0"}},
	} {
		withLayout(t, func(l layoutScript) {
			s := l.addMember(l.newMount("fs", "/l2"), "fs", tt.shared)
			s.start()
			s.process.cache.Store(l.time(), l.newPrompt(dense, "a", slices.Repeat([]int64{1}, 3*chunkSize)).Prompt)
			l.runFor(10 * time.Second)
			s.stop(true)
			if tt.unverified != nil {
				s.mount = l.newMount("fs", "/l2")
			}
			l.start(s)
			l.wantPurge(tt.unverified...)
		})
	}
}

// A server flushes its last events after it has deregistered, which must not make it look as if it were running.
func TestLayouts_SuccessorOfABusyServerTakesOverAtOnce(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		old := l.start(l.addMember(l.newMount("fs", "/l2"), "fs", false))
		old.process.cache.Store(l.time(), l.newPrompt(dense, "b", make([]int64, chunkSize)).Prompt)
		l.stopSidecar(old)
		old.stop(true)
		s := l.start(l.addMember(old.mount, "fs", false))
		want := []directory.Pool{{Instance: s.id, Backend: "fs"}}
		if got := slices.Collect(maps.Keys(l.poolsWithKeys())); !slices.Equal(got, want) {
			t.Errorf("got keys in %v, want only in %v", got, want)
		}
	})
}

func (l layoutScript) poolsWithKeys() map[directory.Pool]bool {
	found := map[directory.Pool]bool{}
	for w := range l.directory().Chunks().BytesByWriter() {
		found[pools.OfWriter(w)] = true
	}
	return found
}

// The disk has moved to another machine, so it may be a clone, and its files are indexed twice.
func TestLayouts_QuotaCountsTheFilesOfAMovedDiskOnce(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		disk := l.newMount("fs", "/l2")
		l.makeLocal(disk.store)
		old := l.start(l.addMember(disk, "fs", false))
		l.stopSidecar(old)
		old.stop(false)
		disk.store.reboot()
		l.setQuota("a", 3*objectBytes)
		s := l.addMember(disk, "fs", false)
		s.start()
		l.sidecars[s] = s.startStoreSidecar(rightDirectory, disk.store, diskscan.SameDirectory, time.Minute)
		l.runFor(time.Minute)
		if got := len(disk.store.files); got != 2 {
			t.Errorf("got %d files, want 2", got)
		}
	})
}

// An earlier scan has recorded the store's ID, but none follows the restart.
func TestLayouts_LimitHoldsWhileAServerRestarts(t *testing.T) {
	for _, shared := range []bool{false, true} {
		withLayout(t, func(l layoutScript) {
			const limit, slackSeconds = 20, 10
			l.setLimit(limit)
			s := l.start(l.addMember(l.newMount("fs", "/l2"), "fs", shared))
			l.stopSidecar(s)
			s.stop(true)
			s.start()
			for second := range int64(60) {
				tokens := slices.Repeat([]int64{second}, chunkSize)
				s.process.cache.Store(l.time(), l.newPrompt(dense, "b", tokens).Prompt)
				l.runFor(time.Second)
				if len(s.mount.store.files) > limit+slackSeconds {
					t.Fatalf("shared %t: got %d files after %d s", shared, len(s.mount.store.files), second)
				}
			}
		})
	}
}

// The store's other server has handed its index to this one by their common address, so it no longer answers for it.
func TestLayouts_PurgeIsNotVerifiedIfASuccessorReplacesItsDisk(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		old := l.addMember(l.newMount("fs", "/l2"), "fs", false)
		old.start()
		old.process.cache.Store(l.time(), l.newPrompt(dense, "a", make([]int64, 2*chunkSize)).Prompt)
		l.sidecars[old] = old.startStoreSidecar(rightDirectory, old.mount.store, diskscan.SamePath, time.Minute)
		l.runFor(10 * time.Second)
		l.stopSidecar(old)
		old.stop(true)
		s := l.addMember(old.mount, "fs", false)
		s.ip = old.id
		s.start()
		l.runFor(time.Minute)
		l.sidecars[s] = s.startStoreSidecar(rightDirectory, s.mount.store, diskscan.SameDirectory, time.Minute)
		l.runFor(10 * time.Second)
		l.stopSidecar(s)
		s.stop(true)
		s.mount = l.newMount("fs", "/l2")
		l.start(s)
		l.wantPurge("mp-1/fs")
	})
}

// If both pools listed the files, the limit would delete them through one and count them again when the two merge.
func TestLayouts_UnconfirmedScanLeavesFilesToTheirDepartedPool(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		share := l.newMount("fs", "/l2")
		old := l.start(l.addMember(share, "fs", true))
		l.stopSidecar(old)
		old.stop(true)
		s := l.addMember(&mount{store: share.store, path: "/mnt/l2"}, "fs", true)
		s.start()
		l.sidecars[s] = s.startStoreSidecar(rightDirectory, share.store, diskscan.SamePath, time.Minute)
		l.runFor(time.Minute)
		if got := l.poolsWithKeys(); len(got) != 1 {
			t.Errorf("got keys in %v, want them in one pool", got)
		}
	})
}

// The agent reports the new disk while the cluster still has the registration of the previous process.
func TestLayouts_StoreCountsAsReplacedIfItsIDChangesWithoutARegistration(t *testing.T) {
	withLayout(t, func(l layoutScript) {
		s := l.start(l.addMember(l.newMount("fs", "/l2"), "fs", false))
		l.stopSidecar(s)
		other := l.newMount("fs", "/l2").store
		l.sidecars[s] = s.startStoreSidecar(rightDirectory, other, diskscan.SameDirectory, time.Minute)
		l.runFor(10 * time.Second)
		if got := pools.Replaced(l.directory(), registry.Micros(l.time().UnixMicro())); len(got) != 1 {
			t.Errorf("got the replaced stores %+v, want one", got)
		}
	})
}
