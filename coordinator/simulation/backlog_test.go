package simulation

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

// drainFully drains a server with a minimum saved fraction of 1.
func (s *script) drainFully(server *server) directory.Job {
	spec := defaultCopySpec
	spec.MinSavedPPM = 1_000_000
	done, await := s.finished()
	s.operator.copy(registry.CommandDrain, server, spec, done)
	return await()
}

// loseCopyInBacklog returns a prompt that server b has evicted, while the index still lists it on both servers. The key
// count of b stays the same.
func (s *script) loseCopyInBacklog(busy bool, delay time.Duration) *prompt {
	shared, popular := s.store(s.a, dense, 1), s.store(s.b, dense, 2)
	s.store(s.b, dense, 1)
	s.runFor(3 * time.Second)
	s.b.backlog = delay
	s.every(fixed(500*time.Millisecond), func() bool {
		if busy {
			s.b.process.cache.Lookup(s.time(), popular.Prompt).Finish(s.time())
		}
		return busy
	})
	s.runFor(delay + 3*time.Second)
	s.b.process.cache.Evict(s.time(), shared.Prompt, 0)
	s.store(s.b, dense, 3)
	s.runFor(3 * time.Second)
	return shared
}

func TestDrain_DoesNotRelyOnADelayedPeer(t *testing.T) {
	for _, busy := range []bool{true, false} {
		for _, spare := range []bool{true, false} {
			t.Run(fmt.Sprint("busy ", busy, ", third server ", spare), func(t *testing.T) {
				s := newScript(t, "")
				target := s.b
				if spare {
					target = s.addServer(baseConfig([]mpmodel.Engine{dense}, 100, objectBytes))
					target.start()
				}
				shared := s.loseCopyInBacklog(busy, 2*time.Minute)
				job := s.drainFully(s.a)
				if succeeded := job.Result.State == registry.EventDone; succeeded != spare || !target.hasInL1(shared) {
					t.Errorf("got %+v, want a copy on %s and success: %t", job.JobStatus, target.id, spare)
				}
				if unsaved := job.CopyProgress.Unsaved; !spare && (len(unsaved) != 1 ||
					unsaved[0].Reason != "reports_delayed") {
					t.Errorf("got unsaved chunks %+v, want the reason reports_delayed", unsaved)
				}
			})
		}
	}
}

func TestMove_WaitsUntilItsTargetIsCurrent(t *testing.T) {
	for _, busy := range []bool{true, false} {
		t.Run(fmt.Sprint("busy ", busy), func(t *testing.T) {
			s := newScript(t, "")
			shared := s.loseCopyInBacklog(busy, time.Minute)
			done, await := s.finished()
			s.operator.move(shared, s.a, s.b, false, done)
			s.runFor(3 * time.Minute)
			if !s.a.hasInL1(shared) {
				t.Error("the source has lost the prompt while the target's events were late")
			}
			s.b.backlog = 0
			if job := await(); job.Result.State != registry.EventDone || !s.b.hasInL1(shared) {
				t.Errorf("got %+v, want a successful move after the backlog", job.JobStatus)
			}
		})
	}
}

func TestDrain_NamesAnUnreachableTarget(t *testing.T) {
	s := newScript(t, "")
	s.store(s.a, dense, 1)
	s.runFor(3 * time.Second)
	s.b.partitioned = true
	s.every(fixed(time.Second), func() bool {
		s.b.lastHeartbeat = s.now // Only its HTTP port is unreachable.
		return true
	})
	unsaved := s.drainFully(s.a).CopyProgress.Unsaved
	if len(unsaved) != 1 || unsaved[0].Reason != "target_unreachable" {
		t.Errorf("got unsaved chunks %+v, want the reason target_unreachable", unsaved)
	}
}

// The link is too slow for the target, so the drain's load fails and its staged copy is the only one besides the
// original. The server evicts the original behind a backlog, which begins before or after the staging.
func TestDrain_KeepsStagedCopyIfOriginalMayBeGone(t *testing.T) {
	for _, bufferOnly := range []bool{false, true} {
		for _, backlogBegins := range []time.Duration{0, 15 * time.Second} {
			t.Run(fmt.Sprint("buffer only ", bufferOnly, ", backlog after ", backlogBegins), func(t *testing.T) {
				s := newScript(t, "")
				config := s.a.config
				config.Adapter, config.BufferOnly, config.Link = "fs", bufferOnly, objectBytes/1000
				source := s.addServer(config)
				source.start()
				s.runFor(time.Minute)
				p := s.store(source, dense, 1)
				s.runFor(3 * time.Second)
				source.process.cache.Evict(s.time(), p.Prompt, 0)
				s.runFor(3 * time.Second)

				s.after(backlogBegins, func() { source.backlog = 10 * time.Minute })
				s.after(20*time.Second, func() {
					source.process.cache.Delete(s.time(), objectsOf(p.Parts), "l2", false)
				})
				done, await := s.finished()
				s.operator.copy(registry.CommandDrain, source, defaultCopySpec, done)
				await()
				if kept := source.hasInL1(p); kept == bufferOnly {
					t.Errorf("staged copy kept: %t, want %t", kept, !bufferOnly)
				}
			})
		}
	}
}

func TestDrain_ForRestartDoesNotRelyOnItsDiskBehindABacklog(t *testing.T) {
	s := newScript(t, "fs")
	p := s.store(s.a, dense, 1)
	s.runFor(3 * time.Second)
	s.a.backlog = 10 * time.Minute
	s.a.process.cache.Delete(s.time(), objectsOf(p.Parts), "l2", false)
	s.runFor(10 * time.Second)

	options := drainOptions{CopySpec: defaultCopySpec, restart: true}
	options.MinSavedPPM = 1
	done, await := s.finished()
	s.operator.drain(s.a, options, done)
	if job := await(); !s.b.hasInL1(p) {
		t.Errorf("got %+v, want a copy of the prompt whose file is gone", job.JobStatus)
	}
}
