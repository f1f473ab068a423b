package executor

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// revealSize fills and empties an engine's CPU cache, so that its size is known.
func (f *fleet) revealSize(name string, chunks int) {
	var keys []registry.Key
	for i := range chunks {
		keys = append(keys, registry.Key(900+i))
	}
	f.admit(name, 0, cpu, keys...)
	f.evict(name, 0, cpu, keys...)
}

// secondPrompt changes a command's prompt to the one whose keys are 104, 108 and so on.
func secondPrompt(c Command) Command {
	(*c.Tokens)[0] = lmcache.TokensOf(100)[0]
	return c
}

func copyFromDisk(from, to string, tokens int) Command {
	c := copyOf(from, to, tokens)
	c.Source.Location = disk
	return c
}

func (f *fleet) lostToMoves(name string) int64 {
	return f.log.Registry().LostToMoves(registry.StreamRef{WorkerRef: workerRef(name, 0), Location: cpu})
}

func TestMove_RoomOnDestination(t *testing.T) {
	withFleet(t, "earlier moves count", func(t *testing.T, f *fleet) {
		f.revealSize("b", 3)
		f.store("a", cpu, 4, 8, 104, 108)
		f.wantDone(moveOf("a", "b", 8), 8)
		ev := f.wantFailure(secondPrompt(moveOf("a", "b", 8)), registry.EventFailed, CauseNoRoom, "at most 4 tokens")
		if got := ev.Workers[0].State; got != registry.EventFailed {
			t.Errorf("got worker state %q, want %q", got, registry.EventFailed)
		}
		f.wantDone(secondPrompt(moveOf("a", "b", 4)), 4)

		f.store("a", cpu, 4, 8, 12)
		f.wantFailure(moveOf("a", "b", 12), registry.EventFailed, CauseNoRoom, "room for 0; restart it")
		f.wantDone(moveOf("a", "b", 8), 8) // The destination has these chunks.
	})
	withFleet(t, "running moves count", func(t *testing.T, f *fleet) {
		f.revealSize("b", 3)
		f.store("a", cpu, 4, 8)
		f.store("c", cpu, 104, 108)
		first := f.detach(moveOf("a", "b", 8))
		time.Sleep(reportDelay / 2)
		f.wantFailure(secondPrompt(moveOf("c", "b", 8)), registry.EventFailed, CauseNoRoom, `"b"`)
		f.wantDone(first, 8)
		if got := f.exec.moves.byEngine; len(got) != 0 {
			t.Errorf("got running moves %v, want none", got)
		}
	})
	withFleet(t, "moves count before their marks are committed", func(t *testing.T, f *fleet) {
		f.revealSize("b", 3)
		f.store("a", cpu, 4, 8)
		f.store("c", cpu, 104, 108)
		f.delayEntries(fsm.TypeRunEvent, time.Second)
		first := f.detach(moveOf("a", "b", 8))
		f.settle()
		f.wantFailure(secondPrompt(moveOf("c", "b", 8)), registry.EventFailed, CauseNoRoom, `"b"`)
		f.wantDone(first, 8)
	})
	withFleet(t, "the room of a failed transfer can be taken", func(t *testing.T, f *fleet) {
		f.revealSize("b", 3)
		f.store("a", cpu, 4, 8)
		f.locked(func() { f.timing = lostTransfers{} })
		f.wantFailure(copyOf("a", "b", 8), registry.EventFailed, CauseNotArrived, "")
		f.locked(func() { f.timing = fixedTiming{} })
		f.store("b", cpu, 104, 108)
		f.wantDone(secondPrompt(copyOf("b", "c", 8)), 8)
		f.wantFailure(copyOf("a", "b", 8), registry.EventFailed, CauseNoRoom, "needs room for 2 chunks")
	})
	withFleet(t, "a running transfer keeps its room", func(t *testing.T, f *fleet) {
		f.revealSize("b", 3)
		f.store("a", cpu, 4, 8)
		f.store("b", cpu, 104, 108)
		f.locked(func() { f.timing = slowCommands{of: map[string]time.Duration{"a": 5 * time.Second}} })
		first := f.detach(copyOf("a", "b", 8))
		f.settle()
		f.wantFailure(secondPrompt(copyOf("b", "c", 8)), registry.EventFailed, CauseNoRoom, "a transfer to the source")
		f.wantDone(secondPrompt(copyOf("b", "c", 4)), 4)
		f.wantDone(first, 8)
		f.wantDone(secondPrompt(copyOf("b", "c", 8)), 8)
	})
	withFleet(t, "pins count once", func(t *testing.T, f *fleet) {
		f.revealSize("b", 3)
		f.store("a", cpu, 4, 8, 12, 104, 108)
		f.store("b", cpu, 4, 8)
		f.wantDone(pinOf("b", 8), 8)
		f.wantFailure(secondPrompt(copyOf("a", "b", 8)), registry.EventFailed, CauseNoRoom, "room for 1")
		f.wantDone(copyOf("a", "b", 12), 12) // It continues the pinned prompt.
	})
	withFleet(t, "interrupted moves count", func(t *testing.T, f *fleet) {
		f.store("a", cpu, 4, 8)
		f.engines["a"].silent = true
		f.detach(moveOf("a", "b", 8))
		f.settle()
		f.log.Commit(t, fsm.EncodeTermBegin(registry.TermBegin{Term: 2, Node: "n2", At: 1}))
		f.stepDown()
		if a, b := f.lostToMoves("a"), f.lostToMoves("b"); a != 2 || b != 2 {
			t.Errorf("got %d lost chunks on the source and %d on the destination, want 2 on each", a, b)
		}
	})
	withFleet(t, "a move that sends nothing does not count", func(t *testing.T, f *fleet) {
		f.admit("a", 0, cpu, 4)
		ev := f.wantFailure(moveOf("a", "b", 4), registry.EventFailed, CauseNoEffect, "")
		f.store("b", cpu, 4)
		if got := f.lostToMoves("a") + f.lostToMoves("b"); got != 0 || len(ev.Warnings) != 0 {
			t.Errorf("got %d lost chunks and warnings %q, want none", got, ev.Warnings)
		}
	})
	withFleet(t, "a clear does not show the size", func(t *testing.T, f *fleet) {
		f.store("a", cpu, 4, 8)
		f.store("b", cpu, 104)
		f.wantDone(clearOf("b"), 4)
		f.wantDone(moveOf("a", "b", 8), 8)
	})
}

// A location that has lost events is no reason to skip or refuse a move.
func TestMove_LostEvents(t *testing.T) {
	for _, name := range []string{"a", "b"} {
		withFleet(t, "room is unknown because of "+name, func(t *testing.T, f *fleet) {
			f.revealSize("b", 1)
			f.store("a", cpu, 4, 8)
			f.loseEvent(name)
			f.wantDone(moveOf("a", "b", 8), 8)
		})
	}
	for name, loseEvents := range map[string]func(*fleet){
		"the destination's evictions": func(f *fleet) {
			f.admit("b", 0, cpu, 8)
			f.store("a", disk, 8)
			f.loseEvent("b")
		},
		"the source's admissions": func(f *fleet) {
			f.engines["a"].chunks[disk][8] = &chunk{}
			f.report("a", 0, disk, registry.Ops{Keys: []registry.Key{999}, First: 1})
		},
	} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.store("a", disk, 4)
			f.store("b", cpu, 4)
			loseEvents(f)
			f.wantDone(copyFromDisk("a", "b", 8), 8)
			if got := len(f.engines["b"].chunks[cpu]); got != 2 {
				t.Errorf("got %d chunks on the destination, want 2", got)
			}
		})
	}
	withFleet(t, "the source does not load a prompt twice", func(t *testing.T, f *fleet) {
		f.store("a", disk, 4, 8)
		f.loseEvent("a")
		f.wantDone(copyFromDisk("a", "b", 8), 8)
		f.wantDone(copyFromDisk("a", "c", 8), 8)
	})
	withFleet(t, "a full destination confirms by replacing chunks", func(t *testing.T, f *fleet) {
		f.store("a", cpu, 4)
		f.store("b", cpu, 104)
		f.loseEvent("b")
		f.locked(func() { f.engines["b"].remove(cpu, 104) }) // makes room for the move
		if ev := f.wantDone(moveOf("a", "b", 4), 4); ev.Remaining != 0 {
			t.Errorf("got %d chunks left on the source, want 0", ev.Remaining)
		}
	})
}

// An engine that has reported its cache only in a full sync has sent no sequence number, but is not old.
func TestMove_AfterFullSync(t *testing.T) {
	withFleet(t, "of the destination", func(t *testing.T, f *fleet) {
		f.store("a", cpu, 4)
		stream := registry.StreamRef{WorkerRef: workerRef("b", 0), Location: cpu}
		f.commitBatch(1, func(b *fsm.Batch) {
			b.SyncStart(registry.SyncStart{Stream: stream, SyncID: "s", TotalKeys: 1, BatchCount: 1, At: 1})
			b.SyncBatch(registry.SyncBatch{Stream: stream, SyncID: "s", Keys: []registry.Key{104}, At: 1})
			b.SyncEnd(registry.SyncEnd{Stream: stream, SyncID: "s", TotalKeys: 1, At: 1})
		})
		f.wantDone(moveOf("a", "b", 4), 4)
		if got, want := f.engines["a"].copyFlags(), []bool{true, false}; !slices.Equal(got, want) {
			t.Errorf("got copy flags %v, want %v", got, want)
		}
	})
}

// Warnings and marks apply to exactly the engines without the plugin.
func TestMove_Plugin(t *testing.T) {
	for _, pair := range [][2]string{{"a", "b"}, {"a", "plugin-b"}, {"plugin-a", "b"}, {"plugin-a", "plugin-b"}} {
		withFleet(t, pair[0]+" to "+pair[1], func(t *testing.T, f *fleet) {
			f.store(pair[0], disk, 4, 8)
			f.store(pair[1], cpu, 104)
			c := moveOf(pair[0], pair[1], 8)
			c.Source.Location = disk
			ev := f.wantDone(c, 8)
			if got := len(f.engines[pair[0]].chunks[disk]); got != 0 {
				t.Errorf("got %d chunks on the source's disk, want 0", got)
			}
			if want := c.CaveatsIn(f.log.Registry()); !slices.Equal(ev.Warnings, want) {
				t.Errorf("got warnings %q, want those of a detached move: %q", ev.Warnings, want)
			}
			warnings := strings.Join(ev.Warnings, "")
			if got, want := strings.Contains(warnings, "wrong KV"), !hasPlugin(pair[0]); got != want {
				t.Errorf("got a warning of wrong answers = %t, want %t", got, want)
			}
			for _, name := range pair {
				named := strings.Contains(warnings, `"`+name+`"`)
				if marked, want := f.lostToMoves(name) > 0, !hasPlugin(name); named != want || marked != want {
					t.Errorf("%s: got a warning = %t and marks = %t, want %t", name, named, marked, want)
				}
			}
		})
	}
}

func TestMove_FailedTransfer(t *testing.T) {
	for _, tt := range []struct {
		dest, response string
		wantCause      Cause
		wantDetail     string
	}{
		{"b", "Resource temporarily unavailable", CauseWorkerError, `"b" caches nothing until you restart it`},
		{"plugin-b", "the destination stored nothing: no room in its CPU cache", CauseNoRoom, "no room"},
	} {
		withFleet(t, tt.dest, func(t *testing.T, f *fleet) {
			f.startEngine("source", func(lmcache.Message) []byte {
				return lmcache.Append(nil, &lmcache.ErrorMsg{Error: tt.response})
			})
			f.admit("source", 0, cpu, 4)
			f.wantFailure(moveOf("source", tt.dest, 4), registry.EventFailed, tt.wantCause, tt.wantDetail)
		})
	}
	withFleet(t, "the source reports its loaded chunks after the error", func(t *testing.T, f *fleet) {
		f.startEngine("source", func(lmcache.Message) []byte {
			return lmcache.Append(nil, &lmcache.ErrorMsg{Error: "no room in its CPU cache"})
		})
		f.admit("source", 0, disk, 4, 8)
		f.wantFailure(copyFromDisk("source", "plugin-b", 8), registry.EventFailed, CauseNoRoom, "")
		f.admit("source", 0, cpu, 4, 8)
		if got := f.lostToMoves("source"); got != 2 {
			t.Errorf("got %d lost chunks, want 2", got)
		}
	})
	withFleet(t, "cut short", func(t *testing.T, f *fleet) {
		f.store("plugin-a", disk, 4)
		f.admit("plugin-a", 0, disk, 8)
		c := moveOf("plugin-a", "plugin-b", 8)
		c.Source.Location = disk
		wantWarnings(t, f.wantDone(c, 4), "only 4 of the 8 tokens", "keeps the prompt")
		f.engines["plugin-a"].wantRequests(t, 1)
	})
	withFleet(t, "evicted at once", func(t *testing.T, f *fleet) {
		source := f.startEngine("plugin-source", replyTokens(4))[0]
		f.admit("plugin-source", 0, cpu, 4)
		ev := f.wantDone(moveOf("plugin-source", "plugin-b", 8), 4)
		wantWarnings(t, ev, "evicted it again", "keeps the prompt")
		source.wantRequests(t, 1)
	})
}

// A source that may hold more than it has sent keeps the beginning, without which the rest is useless.
func TestMove_PartOfAPrompt(t *testing.T) {
	for name, tt := range map[string]struct {
		location    string
		lossy       bool
		wantWarning string // "" if the source deletes
	}{
		"all that the disk holds":    {location: disk},
		"the disk has lost events":   {location: disk, lossy: true, wantWarning: "may hold more"},
		"the memory has lost events": {location: cpu, lossy: true},
	} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.store("plugin-a", tt.location, 4)
			if tt.lossy {
				f.report("plugin-a", 0, tt.location, registry.Ops{Keys: []registry.Key{999}, First: 1})
			}
			c := moveOf("plugin-a", "plugin-b", 16)
			c.Source.Location = tt.location
			wantWarnings(t, f.wantDone(c, 4), tt.wantWarning)
			if got, want := len(f.engines["plugin-a"].chunks[tt.location]) > 0, tt.wantWarning != ""; got != want {
				t.Errorf("got kept = %t, want %t", got, want)
			}
		})
	}
}

// The events of a suspect worker may not be arriving, so its index is no reason to skip a copy.
func TestMove_DistrustsSuspectWorker(t *testing.T) {
	withFleet(t, "destination", func(t *testing.T, f *fleet) {
		f.store("a", disk, 4)
		f.admit("b", 0, cpu, 4) // It has evicted the chunk since.
		now := clockMicros()
		heard := []registry.Heard{{WorkerRef: workerRef("b", 0), Any: now, Heartbeat: now}}
		f.log.Commit(t, fsm.EncodeLivenessReport(registry.LivenessReport{At: now, Heard: heard}))
		f.log.Commit(t, fsm.EncodeLivenessReport(registry.LivenessReport{At: now + 3_600_000_000}))
		f.wantDone(copyFromDisk("a", "b", 4), 4)
		if got := len(f.engines["b"].chunks[cpu]); got != 1 {
			t.Errorf("got %d chunks on the destination, want 1", got)
		}
	})
}

// A move whose marks may not be in the log is not sent, because the next leader would not count its chunks.
func TestMove_IsNotSentWithoutItsMarks(t *testing.T) {
	for _, err := range []error{cluster.ErrUnknownOutcome, cluster.ErrBusy, &cluster.NotLeaderError{}} {
		withFleet(t, err.Error(), func(t *testing.T, f *fleet) {
			f.store("a", cpu, 4)
			f.log.SetFault(func(_ context.Context, entry []byte) (bool, error) {
				if fsm.Type(entry[0]) == fsm.TypeEventEffects {
					return false, err
				}
				return true, nil
			})
			if ev, _ := f.do(moveOf("a", "b", 4)); Cause(ev.Cause) != CauseUnsent {
				t.Errorf("got %+v, want the cause %q", ev, CauseUnsent)
			}
			f.engines["a"].wantRequests(t, 0)
		})
	}
}

// lostTransfers makes every transfer to an unmodified engine fail silently.
type lostTransfers struct{ fixedTiming }

func (lostTransfers) losesTransfer(*rank) bool { return true }
