package executor

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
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

// skipEvent makes a location of rank 0 lossy, by admitting an unrelated key after a gap in the sequence numbers.
func (f *fleet) skipEvent(name, location string) {
	f.report(name, 0, location, registry.Ops{Keys: []registry.Key{999}, First: 1})
}

func copyFromDisk(from, to string, tokens int) Command {
	c := copyOf(from, to, tokens)
	c.Source.Location = disk
	return c
}

func (f *fleet) lostToMoves(name string) int64 {
	return f.log.Registry().LostToMoves(registry.StreamRef{WorkerRef: workerRef(name, 0), Location: cpu})
}

// Engines without the plugin never evict a chunk that they have sent or received, so every move uses up room in their
// CPU caches. A move is refused if the destination has too little left.
func TestMove_RoomOnDestination(t *testing.T) {
	const capacity = 3 // of the destination, in chunks
	withFleet(t, "earlier moves count", func(t *testing.T, f *fleet) {
		f.revealSize("b", capacity)
		f.store("a", cpu, key1, key2, otherKey1, otherKey2)
		f.wantDone(moveOf("a", "b", twoChunks), twoChunks)
		ev := f.wantFailure(withOtherPrompt(moveOf("a", "b", twoChunks)), registry.EventFailed, CauseNoRoom,
			"at most 4 tokens")
		if got := ev.Workers[0].State; got != registry.EventFailed {
			t.Errorf("got worker state %q, want %q", got, registry.EventFailed)
		}
		f.wantDone(withOtherPrompt(moveOf("a", "b", oneChunk)), oneChunk)

		f.store("a", cpu, key1, key2, key3)
		f.wantFailure(moveOf("a", "b", threeChunks), registry.EventFailed, CauseNoRoom, "room for 0; restart it")
		f.wantDone(moveOf("a", "b", twoChunks), twoChunks) // The destination has these chunks.
	})
	withFleet(t, "running moves count", func(t *testing.T, f *fleet) {
		f.revealSize("b", capacity)
		f.store("a", cpu, key1, key2)
		f.store("c", cpu, otherKey1, otherKey2)
		first := f.detach(moveOf("a", "b", twoChunks))
		time.Sleep(reportDelay / 2)
		f.wantFailure(withOtherPrompt(moveOf("c", "b", twoChunks)), registry.EventFailed, CauseNoRoom, `"b"`)
		f.wantDone(first, twoChunks)
		if got := f.exec.moves.byEngine; len(got) != 0 {
			t.Errorf("got running moves %v, want none", got)
		}
	})
	withFleet(t, "moves count before their marks are committed", func(t *testing.T, f *fleet) {
		f.revealSize("b", capacity)
		f.store("a", cpu, key1, key2)
		f.store("c", cpu, otherKey1, otherKey2)
		f.delayEntries(fsm.TypeRunEvent, time.Second)
		first := f.detach(moveOf("a", "b", twoChunks))
		f.settle()
		f.wantFailure(withOtherPrompt(moveOf("c", "b", twoChunks)), registry.EventFailed, CauseNoRoom, `"b"`)
		f.wantDone(first, twoChunks)
	})
	withFleet(t, "the room of a failed transfer can be taken", func(t *testing.T, f *fleet) {
		f.revealSize("b", capacity)
		f.store("a", cpu, key1, key2)
		f.locked(func() { f.timing = lostTransfers{} })
		f.wantFailure(copyOf("a", "b", twoChunks), registry.EventFailed, CauseNotArrived, "")
		f.locked(func() { f.timing = fixedTiming{} })
		f.store("b", cpu, otherKey1, otherKey2)
		f.wantDone(withOtherPrompt(copyOf("b", "c", twoChunks)), twoChunks)
		f.wantFailure(copyOf("a", "b", twoChunks), registry.EventFailed, CauseNoRoom, "needs room for 2 chunks")
	})
	withFleet(t, "a running transfer keeps its room", func(t *testing.T, f *fleet) {
		f.revealSize("b", capacity)
		f.store("a", cpu, key1, key2)
		f.store("b", cpu, otherKey1, otherKey2)
		f.locked(func() { f.timing = slowCommands{of: map[string]time.Duration{"a": 5 * time.Second}} })
		first := f.detach(copyOf("a", "b", twoChunks))
		f.settle()
		f.wantFailure(withOtherPrompt(copyOf("b", "c", twoChunks)), registry.EventFailed, CauseNoRoom,
			"a transfer to the source")
		f.wantDone(withOtherPrompt(copyOf("b", "c", oneChunk)), oneChunk)
		f.wantDone(first, twoChunks)
		f.wantDone(withOtherPrompt(copyOf("b", "c", twoChunks)), twoChunks)
	})
	withFleet(t, "pins count once", func(t *testing.T, f *fleet) {
		f.revealSize("b", capacity)
		f.store("a", cpu, key1, key2, key3, otherKey1, otherKey2)
		f.store("b", cpu, key1, key2)
		f.wantDone(pinOf("b", twoChunks), twoChunks)
		f.wantFailure(withOtherPrompt(copyOf("a", "b", twoChunks)), registry.EventFailed, CauseNoRoom, "room for 1")
		f.wantDone(copyOf("a", "b", threeChunks), threeChunks) // It continues the pinned prompt.
	})
	withFleet(t, "interrupted moves count", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.engines["a"].silent = true
		f.detach(moveOf("a", "b", twoChunks))
		f.settle()
		f.log.Commit(t, fsm.EncodeTermBegin(registry.TermBegin{Term: 2, Node: "n2", At: 1}))
		f.stepDown()
		if a, b := f.lostToMoves("a"), f.lostToMoves("b"); a != 2 || b != 2 {
			t.Errorf("got %d lost chunks on the source and %d on the destination, want 2 on each", a, b)
		}
	})
	withFleet(t, "a move that sends nothing does not count", func(t *testing.T, f *fleet) {
		f.admit("a", 0, cpu, key1)
		ev := f.wantFailure(moveOf("a", "b", oneChunk), registry.EventFailed, CauseNoEffect, "")
		f.store("b", cpu, key1)
		if got := f.lostToMoves("a") + f.lostToMoves("b"); got != 0 || len(ev.Warnings) != 0 {
			t.Errorf("got %d lost chunks and warnings %q, want none", got, ev.Warnings)
		}
	})
	withFleet(t, "a clear does not show the size", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.store("b", cpu, otherKey1)
		f.wantDone(clearOf("b"), oneChunk)
		f.wantDone(moveOf("a", "b", twoChunks), twoChunks)
	})
}

// A location that has lost events is no reason to skip or refuse a move.
func TestMove_LostEvents(t *testing.T) {
	for _, name := range []string{"a", "b"} {
		withFleet(t, "room is unknown because of "+name, func(t *testing.T, f *fleet) {
			f.revealSize("b", 1)
			f.store("a", cpu, key1, key2)
			f.loseEvent(name)
			f.wantDone(moveOf("a", "b", twoChunks), twoChunks)
		})
	}
	for name, loseEvents := range map[string]func(*fleet){
		"the destination's evictions": func(f *fleet) {
			f.admit("b", 0, cpu, key2)
			f.store("a", disk, key2)
			f.loseEvent("b")
		},
		"the source's admissions": func(f *fleet) {
			f.engines["a"].chunks[disk][key2] = &chunk{}
			f.skipEvent("a", disk)
		},
	} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.store("a", disk, key1)
			f.store("b", cpu, key1)
			loseEvents(f)
			f.wantDone(copyFromDisk("a", "b", twoChunks), twoChunks)
			if got := len(f.engines["b"].chunks[cpu]); got != 2 {
				t.Errorf("got %d chunks on the destination, want 2", got)
			}
		})
	}
	withFleet(t, "the source does not load a prompt twice", func(t *testing.T, f *fleet) {
		f.store("a", disk, key1, key2)
		f.loseEvent("a")
		f.wantDone(copyFromDisk("a", "b", twoChunks), twoChunks)
		f.wantDone(copyFromDisk("a", "c", twoChunks), twoChunks)
	})
	withFleet(t, "a full destination confirms by replacing chunks", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1)
		f.store("b", cpu, otherKey1)
		f.loseEvent("b")
		f.locked(func() { f.engines["b"].remove(cpu, otherKey1) }) // makes room for the move
		if ev := f.wantDone(moveOf("a", "b", oneChunk), oneChunk); ev.Remaining != 0 {
			t.Errorf("got %d chunks left on the source, want 0", ev.Remaining)
		}
	})
}

// An engine that has reported its cache only in a full sync has sent no sequence number, but is not old.
func TestMove_AfterFullSync(t *testing.T) {
	withFleet(t, "of the destination", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1)
		stream := registry.StreamRef{WorkerRef: workerRef("b", 0), Location: cpu}
		f.commitBatch(1, func(b *fsm.Batch) {
			b.SyncStart(registry.SyncStart{Stream: stream, SyncID: "s", TotalKeys: 1, BatchCount: 1, At: 1})
			b.SyncBatch(registry.SyncBatch{Stream: stream, SyncID: "s", Keys: []registry.Key{otherKey1}, At: 1})
			b.SyncEnd(registry.SyncEnd{Stream: stream, SyncID: "s", TotalKeys: 1, At: 1})
		})
		f.wantDone(moveOf("a", "b", oneChunk), oneChunk)
		if got, want := f.engines["a"].copyFlags(), []bool{true, false}; !slices.Equal(got, want) {
			t.Errorf("got copy flags %v, want %v", got, want)
		}
	})
}

// Warnings and marks apply to exactly the engines without the plugin.
func TestMove_Plugin(t *testing.T) {
	for _, tt := range []struct{ source, dest string }{
		{"a", "b"}, {"a", "plugin-b"}, {"plugin-a", "b"}, {"plugin-a", "plugin-b"},
	} {
		withFleet(t, tt.source+" to "+tt.dest, func(t *testing.T, f *fleet) {
			f.store(tt.source, disk, key1, key2)
			f.store(tt.dest, cpu, otherKey1)
			c := moveOf(tt.source, tt.dest, twoChunks)
			c.Source.Location = disk
			ev := f.wantDone(c, twoChunks)
			if got := len(f.engines[tt.source].chunks[disk]); got != 0 {
				t.Errorf("got %d chunks on the source's disk, want 0", got)
			}
			want := c.CaveatsIn(f.log.Registry()) // those of a detached move
			if !hasPlugin(tt.source) {
				want = append(want, `instance "a" still holds chunks of the prompt in `+cpu)
			}
			if !slices.Equal(ev.Warnings, want) {
				t.Errorf("got warnings %q, want %q", ev.Warnings, want)
			}
			warnings := strings.Join(ev.Warnings, "")
			if got, want := strings.Contains(warnings, "wrong KV"), !hasPlugin(tt.source); got != want {
				t.Errorf("got a warning of wrong answers = %t, want %t", got, want)
			}
			for _, name := range []string{tt.source, tt.dest} {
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
			f.admit("source", 0, cpu, key1)
			f.wantFailure(moveOf("source", tt.dest, oneChunk), registry.EventFailed, tt.wantCause, tt.wantDetail)
		})
	}
	withFleet(t, "the source reports its loaded chunks after the error", func(t *testing.T, f *fleet) {
		f.startEngine("source", func(lmcache.Message) []byte {
			return lmcache.Append(nil, &lmcache.ErrorMsg{Error: "no room in its CPU cache"})
		})
		f.admit("source", 0, disk, key1, key2)
		f.wantFailure(copyFromDisk("source", "plugin-b", twoChunks), registry.EventFailed, CauseNoRoom, "")
		f.admit("source", 0, cpu, key1, key2)
		if got := f.lostToMoves("source"); got != 2 {
			t.Errorf("got %d lost chunks, want 2", got)
		}
	})
	withFleet(t, "cut short", func(t *testing.T, f *fleet) {
		f.store("plugin-a", disk, key1)
		f.admit("plugin-a", 0, disk, key2)
		c := moveOf("plugin-a", "plugin-b", twoChunks)
		c.Source.Location = disk
		wantWarnings(t, f.wantDone(c, oneChunk), "only 4 of the 8 tokens", "keeps the prompt")
		f.engines["plugin-a"].wantRequests(t, 1)
	})
	withFleet(t, "evicted at once", func(t *testing.T, f *fleet) {
		source := f.startEngine("plugin-source", replyTokens(oneChunk))[0]
		f.admit("plugin-source", 0, cpu, key1)
		ev := f.wantDone(moveOf("plugin-source", "plugin-b", twoChunks), oneChunk)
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
			f.store("plugin-a", tt.location, key1)
			if tt.lossy {
				f.skipEvent("plugin-a", tt.location)
			}
			c := moveOf("plugin-a", "plugin-b", 16)
			c.Source.Location = tt.location
			wantWarnings(t, f.wantDone(c, oneChunk), tt.wantWarning)
			if got, want := len(f.engines["plugin-a"].chunks[tt.location]) > 0, tt.wantWarning != ""; got != want {
				t.Errorf("got kept = %t, want %t", got, want)
			}
		})
	}
}

// The events of a suspect worker may not be arriving, so its index is no reason to skip a copy.
func TestMove_DistrustsSuspectWorker(t *testing.T) {
	withFleet(t, "destination", func(t *testing.T, f *fleet) {
		f.store("a", disk, key1)
		f.admit("b", 0, cpu, key1) // It has evicted the chunk since.
		now := clockMicros()
		heard := []registry.LastSeen{{WorkerRef: workerRef("b", 0), Any: now, Heartbeat: now}}
		f.log.Commit(t, fsm.EncodeLivenessReport(registry.LivenessReport{At: now, LastSeen: heard}))
		anHourLater := now + registry.Micros(time.Hour.Microseconds())
		f.log.Commit(t, fsm.EncodeLivenessReport(registry.LivenessReport{At: anHourLater}))
		f.wantDone(copyFromDisk("a", "b", oneChunk), oneChunk)
		if got := len(f.engines["b"].chunks[cpu]); got != 1 {
			t.Errorf("got %d chunks on the destination, want 1", got)
		}
	})
}

// A move whose marks may not be in the log is not sent, because the next leader would not count its chunks.
func TestMove_IsNotSentWithoutItsMarks(t *testing.T) {
	for _, err := range []error{cluster.ErrUnknownOutcome, cluster.ErrBusy, &cluster.NotLeaderError{}} {
		withFleet(t, err.Error(), func(t *testing.T, f *fleet) {
			f.store("a", cpu, key1)
			f.log.SetFault(func(_ context.Context, entry []byte) (bool, error) {
				if fsm.Type(entry[0]) == fsm.TypeEventEffects {
					return false, err
				}
				return true, nil
			})
			if ev, _ := f.do(moveOf("a", "b", oneChunk)); Cause(ev.Cause) != CauseUnsent {
				t.Errorf("got %+v, want the cause %q", ev, CauseUnsent)
			}
			f.engines["a"].wantRequests(t, 0)
		})
	}
}

// lostTransfers makes every transfer to an unmodified engine fail silently.
type lostTransfers struct{ fixedTiming }

func (lostTransfers) losesTransfer(*rank) bool { return true }
