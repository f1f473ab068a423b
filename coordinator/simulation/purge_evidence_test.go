package simulation

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// The tests in this file check that the verdict of a purge is no better, and no worse, than its evidence.

// wantPurge purges the tenant without a salt, and compares its result and its findings with want. It
// ignores the warning that nothing has matched. want is "success" or "failure", followed by the reason, the subject
// and any number of keys of each finding, as in "failure, unconfirmed mp-2/fs 7". The script's own servers are mp-0
// and mp-1, so those that a test adds begin with mp-2.
func (s *script) wantPurge(want string) {
	s.t.Helper()
	s.wantPurgeOf(purge.Filter{BySalt: true}, want)
}

func (s *script) wantPurgeOf(filter purge.Filter, want string) {
	s.t.Helper()
	s.wantPurgeWith(purge.Spec{Filter: filter}, want)
}

func (s *script) wantPurgeWith(spec purge.Spec, want string) purge.Progress {
	s.t.Helper()
	done, await := s.finished()
	s.operator.purge(spec, done)
	job := await()
	got := []string{"success"}
	if job.Result.Cause != "" {
		got[0] = "failure"
	}
	for _, f := range slices.Concat(job.PurgeProgress.Obstacles, job.PurgeProgress.Warnings) {
		if f.Reason != purge.NothingMatched {
			got = append(got, strings.TrimSuffix(fmt.Sprint(f.Reason, " ", f.Subject, " ", f.Keys), " 0"))
		}
	}
	if got := strings.Join(got, ", "); got != want {
		s.t.Errorf("got %q, want %q", got, want)
	}
	return job.PurgeProgress
}

// repairPool commits steps of a listing or a scan, which the simulation's leader does not run.
func (s *script) repairPool(pool directory.Pool, scan bool, steps ...directory.RepairStep) {
	number := s.directory().RepairState().Listing.Number + 1
	for _, step := range steps {
		repair := directory.Repair{Number: number, Pool: pool, Step: step, Bits: directory.FilterBits(0), Scan: scan}
		s.cluster.submit(func() []byte { return mpfsm.EncodeRepair(repair) }, nil)
		s.runFor(time.Second)
	}
}

// addPool adds servers that keep their chunks only in one L2 pool, which is shared if there are several. The pool has
// been listed or scanned.
func (s *script) addPool(adapter string, count int) (servers []*server) {
	config := baseConfig([]mpmodel.Engine{dense}, 1000, objectBytes)
	config.Adapter, config.BufferOnly, config.SharedL2 = adapter, true, count > 1
	for i := range count {
		servers = append(servers, s.addServer(config))
		s.oracle.history(servers[i]).diskUnknowable = true
		servers[i].start()
		servers[i].process.cache.ShareL2(servers[0].process.cache)
	}
	s.runFor(10 * time.Second)
	pool := directory.Pool{Instance: servers[0].id, Backend: adapter}
	if config.SharedL2 {
		pool.Instance = ""
	}
	s.repairPool(pool, adapter != "s3", directory.Begin, directory.Complete)
	return servers
}

// fill stores prompts of 100 new chunks, and waits for their reports.
func (s *script) fill(on *server, prompts int) (objects []mpmodel.Object) {
	for range prompts {
		tokens := make([]int64, 100*chunkSize)
		tokens[0] = int64(s.now / time.Millisecond)
		p := s.newPrompt(dense, "", tokens)
		on.process.cache.Store(s.time(), p.Prompt)
		objects = append(objects, objectsOf(p.Parts)...)
		s.runFor(100 * time.Millisecond)
	}
	s.runFor(3 * time.Second)
	return objects
}

func (s *script) wantInL2(on *server, want int) {
	s.t.Helper()
	got := 0
	for range on.latest.cache.Objects(mpmodel.L2) {
		got++
	}
	if got != want {
		s.t.Errorf("got %d objects in the L2 of %s, want %d", got, on.id, want)
	}
}

func failDeletes(on *server, objects []mpmodel.Object) {
	on.undeletable = objects
	on.process.cache.FailL2Deletes(func(o mpmodel.Object) bool { return slices.Contains(objects, o) })
}

func TestPurge_UnreportedDeletes(t *testing.T) {
	const page = 1024
	for _, adapter := range []string{"s3", "fs"} {
		t.Run(adapter+" stops deleting after the first page", func(t *testing.T) {
			s := newScript(t, "")
			s.pageSize = page
			s.restartLeader()
			server := s.addPool(adapter, 1)[0]
			s.fill(server, 25)
			deletes := 0
			server.process.cache.FailL2Deletes(func(mpmodel.Object) bool {
				deletes++
				return deletes > page
			})
			s.wantPurge(fmt.Sprintf("failure, unconfirmed mp-2/%s %d", adapter, 2500-page))

			failDeletes(server, nil)
			s.wantPurge("success")
			s.wantInL2(server, 0)
		})
	}
	t.Run("a page that stays does not hold up the others", func(t *testing.T) {
		s := newScript(t, "")
		s.pageSize = page
		s.restartLeader()
		server := s.addPool("s3", 1)[0]
		failDeletes(server, s.fill(server, 25)[:page+100])
		s.wantPurge(fmt.Sprint("failure, unconfirmed mp-2/s3 ", page+100))
		s.wantInL2(server, page+100)
	})
	t.Run("a disk keeps some files", func(t *testing.T) {
		s := newScript(t, "")
		s.pageSize = page
		s.restartLeader()
		server := s.addPool("fs", 1)[0]
		objects := s.fill(server, 25)
		failDeletes(server, slices.Concat(objects[:3], objects[1500:1504]))
		s.wantPurge("success, not_confirmed mp-2/fs 7")
		s.wantInL2(server, 7)
		// The files are no longer indexed, so the next purge cannot be clean either.
		s.repairPool(directory.Pool{Instance: server.id, Backend: "fs"}, false, directory.Unlistable)
		s.wantPurge("success, not_listed mp-2/fs")
	})
	t.Run("the warning survives a leader change", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "fs")
		failDeletes(server, s.fill(server, 1)[:3])
		s.every(fixed(time.Millisecond), func() bool {
			if s.directory().Chunks().Keys() > 0 {
				return true
			}
			s.cluster.depose()
			s.after(time.Second, func() { s.cluster.elect(1) })
			return false
		})
		s.wantPurge("success, not_confirmed mp-2/fs 3, not_listed mp-2/fs")
	})
	t.Run("a key that is stored again is not left on the disk", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "fs")
		s.fill(server, 1)
		hot := s.store(server, dense, 1)
		s.runFor(3 * time.Second)
		until := s.now + 8*time.Second // This outlasts the second delete.
		s.every(fixed(10*time.Millisecond), func() bool {
			server.process.cache.Store(s.time(), hot.Prompt)
			return s.now < until
		})
		s.runPurge()
		s.wantInL2(server, 0)
	})
	t.Run("a delete fails once", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "fs")
		failDeletes(server, s.fill(server, 1)[:3])
		s.after(5*time.Second, func() { failDeletes(server, nil) })
		s.wantPurge("success")
		s.wantInL2(server, 0)
	})
	t.Run("a native adapter has restarted", func(t *testing.T) {
		s, server := newSinglePoolScript(t, "fs_native")
		old := s.fill(server, 1)
		server.stop(true)
		server.start()
		s.runFor(10 * time.Second)
		pool := directory.Pool{Instance: server.id, Backend: "fs_native"}
		s.repairPool(pool, true, directory.Begin, directory.Complete)
		s.fill(server, 2)
		failDeletes(server, old)
		s.wantPurge("success, not_confirmed mp-2/fs_native 100")
	})
}

// To a purge, keys that a store has evicted by itself look the same as keys that its servers cannot delete.
func TestPurge_SilentServersOfASharedPool(t *testing.T) {
	const page = 1024
	for _, c := range []struct {
		name, adapter string
		servers       int
		silent        int // the number of servers whose deletes have no effect
		force         bool
		want          string
	}{
		{name: "without force", adapter: "valkey", servers: 2, silent: 2,
			want: "failure, unconfirmed shared/valkey 1200"},
		{name: "with force", adapter: "valkey", servers: 2, silent: 2, force: true,
			want: "success, not_confirmed shared/valkey 1200"},
		{name: "with force and many servers", adapter: "valkey", servers: 16, silent: 16, force: true,
			want: "success, not_confirmed shared/valkey 1200"},
		{name: "a disk needs a scan instead", adapter: "fs", servers: 2, silent: 2, force: true,
			want: "failure, unconfirmed shared/fs 1200"},
		{name: "S3 would report absent keys", adapter: "s3", servers: 2, silent: 2, force: true,
			want: "failure, unconfirmed shared/s3 1200"},
		{name: "another server can delete", adapter: "s3", servers: 4, silent: 3,
			want: "success"},
		{name: "force tries other servers first", adapter: "valkey", servers: 3, silent: 2, force: true,
			want: "success"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newScript(t, "")
			s.pageSize = page
			s.restartLeader()
			servers := s.addPool(c.adapter, c.servers)
			servers[0].undeletable = s.fill(servers[0], 12)
			for _, server := range servers[:c.silent] {
				server.process.cache.FailL2Deletes(func(mpmodel.Object) bool { return true })
			}
			progress := s.wantPurgeWith(purge.Spec{BySalt: true, Force: c.force}, c.want)
			if c.silent < c.servers {
				s.wantInL2(servers[0], 0)
			} else if progress.Verified {
				t.Error("got a verified purge, want an unverified one")
			}
		})
	}
}

// restartLeader starts a new term.
func (s *script) restartLeader() {
	s.cluster.depose()
	s.cluster.elect(0)
	s.runFor(time.Second)
}

func TestPurge_SharedPools(t *testing.T) {
	stopWriter := func(_ *script, servers []*server, _ []mpmodel.Object) { servers[0].stop(true) }
	for _, c := range []struct {
		name, adapter string
		// before runs when each of the two servers has stored 100 objects. objects are those of the first.
		before   func(s *script, servers []*server, objects []mpmodel.Object)
		want     string
		wantLeft int
	}{
		{name: "healthy", adapter: "s3", want: "success", before: func(*script, []*server, []mpmodel.Object) {}},
		{name: "healthy, native", adapter: "fs_native", want: "success",
			before: func(*script, []*server, []mpmodel.Object) {}},
		{name: "the writer has left", adapter: "s3", want: "success", before: stopWriter},
		{name: "the writer has left, native", adapter: "resp", before: stopWriter,
			want: "success, not_confirmed shared/resp 100"},
		{name: "the writer cannot delete", adapter: "s3", want: "success",
			before: func(_ *script, servers []*server, objects []mpmodel.Object) { failDeletes(servers[0], objects) }},
		{name: "no server can delete", adapter: "s3", want: "failure, unconfirmed shared/s3 5", wantLeft: 5,
			before: func(_ *script, servers []*server, objects []mpmodel.Object) {
				failDeletes(servers[0], objects[:5])
				failDeletes(servers[1], objects[:5])
			}},
		{name: "all servers have left", adapter: "s3", want: "failure, server_unreachable shared/s3 200", wantLeft: 200,
			before: func(_ *script, servers []*server, _ []mpmodel.Object) {
				servers[0].stop(true)
				servers[1].stop(true)
			}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newScript(t, "")
			servers := s.addPool(c.adapter, 2)
			objects := s.fill(servers[0], 1)
			servers[1].process.cache.Store(s.time(), s.newPrompt(dense, "other", []int64{1, 2, 3, 4}).Prompt)
			s.fill(servers[1], 1)
			c.before(s, servers, objects)
			s.runFor(time.Second)
			s.wantPurge(c.want)
			s.wantInL2(servers[1], c.wantLeft+1) // The other tenant's chunk stays.
		})
	}
}

func TestPurge_WaitsForABacklog(t *testing.T) {
	// keepBusy makes a server report an access in every flush.
	keepBusy := func(s *script, on *server) {
		other := s.newPrompt(dense, "other", []int64{1, 2, 3, 4})
		s.every(fixed(500*time.Millisecond), func() bool {
			on.process.cache.Lookup(s.time(), other.Prompt).Finish(s.time())
			return true
		})
	}
	for _, offset := range []time.Duration{0, -time.Hour, time.Hour} {
		for delay, want := range map[time.Duration]string{
			0: "success", 20 * time.Second: "success", 5 * time.Minute: "failure, reports_delayed mp-1",
		} {
			t.Run(fmt.Sprint("delay ", delay, ", clock offset ", offset), func(t *testing.T) {
				s := newScript(t, "")
				s.b.clockOffset, s.b.backlog = offset, delay
				keepBusy(s, s.b)
				s.runFor(delay + 5*time.Second)
				p := s.store(s.b, dense, 2)
				s.runFor(time.Millisecond)
				s.wantPurge(want)
				if want == "success" && s.b.hasInL1(p) {
					t.Error("the prompt is still cached")
				}
			})
		}
	}
	t.Run("the key counts agree during a pause in the backlog", func(t *testing.T) {
		s := newScript(t, "")
		other := s.newPrompt(dense, "other", []int64{1, 2, 3, 4, 5, 6, 7, 8})
		s.b.process.cache.Store(s.time(), other.Prompt)
		s.runFor(3 * time.Second)
		s.b.backlog = 14 * time.Second
		s.b.process.cache.Lookup(s.time(), other.Prompt).Finish(s.time())
		s.runFor(10 * time.Second)
		s.b.process.cache.Evict(s.time(), other.Prompt, 0)
		p := s.store(s.b, dense, 2)
		s.wantPurge("success")
		if s.b.hasInL1(p) {
			t.Error("the prompt is still cached")
		}
	})
	for delay, want := range map[time.Duration]string{
		6 * time.Second: "success", 5 * time.Minute: "failure, index_incomplete mp-1/l1",
	} {
		t.Run(fmt.Sprint("an idle server's key count hides a delay of ", delay), func(t *testing.T) {
			s := newScript(t, "")
			evicted := s.newPrompt(dense, "other", []int64{1, 2, 3, 4, 5, 6, 7, 8})
			s.b.process.cache.Store(s.time(), s.newPrompt(dense, "other", []int64{9, 2, 3, 4}).Prompt)
			s.b.process.cache.Store(s.time(), evicted.Prompt)
			s.runFor(3 * time.Second)
			s.b.backlog = delay
			s.b.process.cache.Evict(s.time(), evicted.Prompt, 0)
			p := s.store(s.b, dense, 2)
			s.wantPurge(want)
			if s.wantVerification(want == "success").Verified && s.b.hasInL1(p) {
				t.Error("the prompt is still cached")
			}
		})
	}
	t.Run("no report arrives", func(t *testing.T) {
		s := newScript(t, "")
		s.store(s.b, dense, 1)
		s.runFor(3 * time.Second)
		s.b.backlog = time.Hour
		s.wantPurge("success")
	})
	t.Run("the server falls idle during the survey", func(t *testing.T) {
		s := newScript(t, "")
		s.b.process.cache.Store(s.time(), s.newPrompt(dense, "other", []int64{1, 2, 3, 4}).Prompt)
		s.wantPurge("success")
	})
}

func TestPurge_WarnsAboutDisksWithoutAScan(t *testing.T) {
	s := newScript(t, "fs")
	pool := directory.Pool{Instance: s.a.id, Backend: "fs"}
	s.repairPool(pool, false, directory.Unlistable)
	s.wantPurge("success, not_listed mp-0/fs")

	s.repairPool(pool, true, directory.Begin, directory.Abandon)
	s.wantPurge("success, not_listed mp-0/fs")

	s.repairPool(pool, true, directory.Begin, directory.Complete)
	s.cluster.depose()
	s.cluster.restoreFromSnapshot()
	s.cluster.elect(1)
	s.wantPurge("success")

	s.a.stop(false) // It may not have reported its last files.
	s.a.start()
	s.runFor(10 * time.Second)
	s.repairPool(pool, false, directory.Unlistable)
	s.wantPurge("success, not_listed mp-0/fs")
}

// The server's count says nothing about its disk, and only the reports of the deletes reveal the gap.
func TestPurge_NamesOrScansADiskWhoseLastReportWasLost(t *testing.T) {
	for hasAgent, want := range map[bool]string{false: "success, reports_lost mp-2/fs", true: "success"} {
		t.Run(fmt.Sprint("agent ", hasAgent), func(t *testing.T) {
			s, server := newSinglePoolScript(t, "fs")
			s.fill(server, 1)
			if hasAgent {
				s.addSidecar(server, func(*sidecar) {})
			}
			server.reportFault = reportsLost
			s.fill(server, 1)
			server.reportFault = reportsDelivered
			s.wantPurge(want)
			if hasAgent {
				s.wantVerified()
			} else {
				s.wantUnverified("mp-2/fs")
			}
		})
	}
}
