package executor

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// replaceWithStranger gives an engine's address to one that belongs to another cluster, and returns that one.
func (f *fleet) replaceWithStranger(name string) *engine {
	e := f.engines[name]
	f.locked(func() { e.name = "plugin-stranger" })
	return e
}

func TestFence_ProtectsAnotherEngine(t *testing.T) {
	withFleet(t, "from commands", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1, key2)
		stranger := f.replaceWithStranger("plugin-a")
		for _, c := range []Command{clearOf("plugin-a"), pinOf("plugin-a", twoChunks),
			compressOf("plugin-a", twoChunks), moveOf("plugin-a", "plugin-b", twoChunks)} {
			f.wantFailure(c, registry.EventFailed, CauseFenced, "belongs to another worker")
		}
		if got := len(stranger.evictable(nil)); got != 2 {
			t.Errorf("got %d unpinned chunks on the other engine, want 2", got)
		}
		health, err := f.exec.Health(t.Context(), "plugin-a", 0)
		if err != nil || len(health) != 1 || health[0].Code != CodeNotReached {
			t.Errorf("got the health %+v, %v, want the code %d", health, err, CodeNotReached)
		}
	})
	withFleet(t, "from transfers", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1, key2)
		stranger := f.replaceWithStranger("plugin-b")
		f.wantFailure(moveOf("plugin-a", "plugin-b", twoChunks), registry.EventFailed, CauseWorkerError,
			"another worker")
		if got := len(stranger.chunks[cpu]); got != 0 {
			t.Errorf("got %d chunks on the other engine, want 0", got)
		}
	})
}

func TestFence_RejectsDeposedLeader(t *testing.T) {
	withFleet(t, "late pin", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1, key2)
		f.locked(func() { f.isCutOff = true })
		f.detach(pinOf("plugin-a", twoChunks))
		f.settle()
		f.stepDown()
		f.locked(func() { f.isCutOff = false })
		f.lead(2)
		unpin := pinOf("plugin-a", twoChunks)
		unpin.Kind = registry.CommandUnpin
		f.wantDone(unpin, twoChunks)
		time.Sleep(2 * dialTimeout)
		f.locked(func() {
			if got := len(f.engines["plugin-a"].evictable(nil)); got != 2 {
				t.Errorf("got %d unpinned chunks after the unpin, want 2", got)
			}
		})
	})
}

func TestFence_IsNotSentToUnmodifiedEngines(t *testing.T) {
	withFleet(t, "move", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.wantDone(moveOf("a", "b", twoChunks), twoChunks)
		for _, req := range f.requests {
			m, isMove := req.msg.(*lmcache.MoveWorkerMsg)
			if req.fence != (lmcache.Fence{}) || isMove && (m.DestInstance != "" || m.PromptDigest != "") {
				t.Errorf("got %+v with the fence %+v, want only LMCache's fields", req.msg, req.fence)
			}
		}
	})
}

func TestMove_IsNotConfirmedByRestartedDestination(t *testing.T) {
	for _, engines := range [][3]string{{"a", "b", "c"}, {"a", "plugin-b", "plugin-c"}} {
		withFleet(t, engines[1], func(t *testing.T, f *fleet) {
			source, dest, other := f.engines[engines[0]], f.engines[engines[1]], f.engines[engines[2]]
			f.store(source.name, cpu, key1, key2)
			f.locked(func() { source.pause(true) })
			c := f.detach(copyOf(source.name, dest.name, twoChunks))
			f.settle()
			f.locked(func() { swapAddresses(dest, other) })
			f.store(dest.name, cpu, key1, key2) // A request has stored the prompt too.
			f.locked(source.resume)
			f.wantFailure(c, registry.EventFailed, CauseNotArrived, "restarted")
		})
	}
}
