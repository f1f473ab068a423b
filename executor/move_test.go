package executor

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// copyFlags returns the copy field of each move that a worker has received.
func (w *worker) copyFlags() (flags []bool) {
	for _, m := range w.requests() {
		keep := m.(*lmcache.MoveWorkerMsg).Copy
		flags = append(flags, keep != nil && *keep)
	}
	return flags
}

// keysByRank has the keys that the ranks of an instance report.
type keysByRank map[int64][]registry.Key

func (f *fixture) admitAll(instance, location string, keys keysByRank) {
	for rank := range keys {
		f.admit(instance, rank, location, keys[rank]...)
	}
}

// A move deletes only after every destination rank that was sent chunks has reported all of them. The response of the
// source proves nothing.
func TestMove_DeletesOnlyAfterTheDestinationReports(t *testing.T) {
	indexed, unknownProfile := keysByRank{0: {4, 8}, 1: {4, 8}}, keysByRank{0: {99}, 1: {99}}
	arrived := keysByRank{3: {4, 8}, 5: {4, 8}}
	copyOnly, copyAndDelete, oneStep := []bool{true}, []bool{true, false}, []bool{false}
	for _, tt := range []struct {
		name          string
		tokens        int
		source        keysByRank
		replies       [2]int64
		reported      keysByRank // by the destination, a second after the copy
		location      string     // in which they are reported
		wantSteps     []bool
		wantCause     Cause
		wantConfirmed bool
	}{
		{"all ranks report", 13, indexed, [2]int64{8, 8}, arrived, cpu, copyAndDelete, "", true},
		{"new engine reports nothing", 8, indexed, [2]int64{8, 8}, nil, cpu, copyOnly, CauseNotArrived, false},
		{"disk-only engine", 8, indexed, [2]int64{8, 8}, arrived, disk, copyOnly, CauseNotArrived, false},
		{"one rank lacks a chunk", 8, indexed, [2]int64{8, 8}, keysByRank{3: {4, 8}, 5: {4}}, cpu,
			copyOnly, CauseNotArrived, false},
		{"one rank has only the tail", 8, indexed, [2]int64{8, 8}, keysByRank{3: {4, 8}, 5: {8}}, cpu,
			copyOnly, CauseNotArrived, false},
		{"MLA model", 8, keysByRank{0: {4, 8}}, [2]int64{8, 0}, keysByRank{3: {4, 8}}, cpu, copyAndDelete, "", true},
		{"partial chunk is ignored", 8, indexed, [2]int64{6, 6}, keysByRank{3: {4}, 5: {4}}, cpu,
			copyAndDelete, "", true},
		{"less than a chunk", 8, indexed, [2]int64{3, 3}, nil, cpu, copyOnly, CauseNotArrived, false},
		{"count exceeds the prompt", 8, indexed, [2]int64{600, 600}, arrived, cpu, copyAndDelete, "", true},
		{"ranks disagree", 8, indexed, [2]int64{8, 4}, arrived, cpu, copyOnly, CauseDisagree, false},
		{"nothing to move", 256, nil, [2]int64{}, nil, cpu, copyOnly, "", false},
		{"source has not reported", 256, nil, [2]int64{8, 8}, arrived, cpu, copyAndDelete, "", true},
		{"neither has reported", 256, nil, [2]int64{8, 8}, nil, cpu, copyOnly, CauseNotArrived, false},
		{"unknown profile", 256, unknownProfile, [2]int64{8, 8}, keysByRank{3: {99}, 5: {99}}, cpu,
			copyAndDelete, "", false},
		{"unknown profile, disk-only engine", 256, unknownProfile, [2]int64{8, 8}, keysByRank{3: {99}, 5: {99}}, disk,
			copyOnly, CauseNotArrived, false},
		{"short, unindexed prompt", 8, unknownProfile, [2]int64{8, 8}, nil, cpu, oneStep, "", false},
		{"empty prompt", 0, indexed, [2]int64{}, nil, cpu, oneStep, "", false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, Options{KeysOf: keysOf}, func(t *testing.T, f *fixture) {
				source := f.startEngine("a", replyTokens(tt.replies[0]), replyTokens(tt.replies[1]))
				f.register("b", 5, 100, "peer-5")
				f.register("b", 3, 101, "peer-3")
				f.admitAll("a", cpu, tt.source)
				defer time.AfterFunc(time.Second, func() {
					if got := source[0].copyFlags(); !slices.Equal(got, copyOnly) {
						t.Errorf("before the report: got copy flags %v, want %v", got, copyOnly)
					}
					f.admitAll("b", tt.location, tt.reported)
				}).Stop()

				ev, err := f.do(moveOf("a", "b", tt.tokens))
				if Cause(ev.Cause) != tt.wantCause || (err == nil) != (tt.wantCause == "") {
					t.Errorf("got cause %q and error %v, want cause %q", ev.Cause, err, tt.wantCause)
				}
				if (ev.Confirmed == registry.MoveConfirmed) != tt.wantConfirmed || ev.Confirm != nil {
					t.Errorf("got confirmation %q, want confirmed = %t", ev.Confirmed, tt.wantConfirmed)
				}
				for rank, w := range source {
					if got := w.copyFlags(); !slices.Equal(got, tt.wantSteps) {
						t.Errorf("rank %d: got copy flags %v, want %v", rank, got, tt.wantSteps)
					}
				}
			})
		})
	}
}

// All ranks delete the same chunks. A rank that had nothing to send must not lose a longer prefix that it has stored
// since.
func TestMove_PrefixGrowsOnOneRank(t *testing.T) {
	inVirtualTime(t, Options{KeysOf: keysOf}, func(t *testing.T, f *fixture) {
		source := f.startEngine("a", replyTokens(4), replyTokens(0))
		f.startEngine("b", replyTokens(0), replyTokens(0))
		f.admit("a", 0, cpu, 4)
		defer time.AfterFunc(time.Second, func() {
			f.admit("a", 1, cpu, 4, 8)
			f.admit("b", 0, cpu, 4)
		}).Stop()

		wantWarnings(t, f.wantDone(moveOf("a", "b", 8), 4), "useless without its beginning")
		for rank, w := range source {
			if got, want := w.copyFlags(), []bool{true}; !slices.Equal(got, want) {
				t.Errorf("rank %d: got copy flags %v, want %v", rank, got, want)
			}
		}
	})
}

// Chunks that the destination reported before the copy prove nothing if the keys are unknown or events were lost.
// The move succeeds with a warning, and deletes nothing.
func TestMove_DistrustsEarlierReports(t *testing.T) {
	for name, key := range map[string]registry.Key{"unknown profile": 99, "lossy index": 4} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, Options{KeysOf: keysOf}, func(t *testing.T, f *fixture) {
				source := f.startEngine("a", replyTokens(4))[0]
				f.startEngine("b", replyTokens(0))
				f.admit("a", 0, cpu, key)
				f.admit("b", 0, cpu, key)
				if name == "lossy index" {
					f.loseEvent("b")
				}
				wantWarnings(t, f.wantDone(moveOf("a", "b", 256), 4), "cannot confirm", `"a" keeps the prompt`)
				if got, want := source.copyFlags(), []bool{true}; !slices.Equal(got, want) {
					t.Errorf("got copy flags %v, want %v", got, want)
				}
			})
		})
	}
}

// A copy is confirmed like a move, but never deletes.
func TestMove_Copy(t *testing.T) {
	inVirtualTime(t, Options{KeysOf: keysOf}, func(t *testing.T, f *fixture) {
		source := f.startEngine("a", replyTokens(4))[0]
		f.startEngine("b", replyTokens(0))
		f.admit("a", 0, cpu, 4)
		c := moveOf("a", "b", 4)
		c.Copy = new(true)
		if ev, _ := f.do(c); Cause(ev.Cause) != CauseNotArrived {
			t.Errorf("without a report: got cause %q, want %q", ev.Cause, CauseNotArrived)
		}
		f.admit("b", 0, cpu, 4)
		if ev, err := f.do(c); err != nil || ev.Confirmed != registry.MoveConfirmed {
			t.Errorf("with a report: got %+v, %v, want a confirmed copy", ev, err)
		}
		if got, want := source.copyFlags(), []bool{true, true}; !slices.Equal(got, want) {
			t.Errorf("got copy flags %v, want %v", got, want)
		}
	})
}

// The second step deletes only the copied prefix. If it fails, the move is partial.
func TestMove_FailedDelete(t *testing.T) {
	inVirtualTime(t, Options{KeysOf: keysOf}, func(t *testing.T, f *fixture) {
		source := f.startEngine("a", func(m lmcache.Message) []byte {
			if *m.(*lmcache.MoveWorkerMsg).Copy {
				return replyTokens(4)(m)
			}
			return nil
		})[0]
		f.startEngine("b", replyTokens(0))
		f.admit("a", 0, cpu, 4)
		f.admit("b", 0, cpu, 4)
		ev, _ := f.do(moveOf("a", "b", 12))
		if ev.State != registry.EventPartial || !strings.Contains(ev.Detail, "may still have them") {
			t.Fatalf("got %+v, want a partial move", ev)
		}
		if got := len(*source.requests()[1].(*lmcache.MoveWorkerMsg).Tokens); got != 4 {
			t.Errorf("got a delete of %d tokens, want 4", got)
		}
	})
}

// The keys are computed before the copy is sent, because the source may lose the chunks meanwhile.
func TestMove_ComputesKeysBeforeSending(t *testing.T) {
	inVirtualTime(t, Options{KeysOf: keysOf}, func(t *testing.T, f *fixture) {
		f.startEngine("a", func(m lmcache.Message) []byte {
			f.register("a", 0, 100, "") // This drops the worker's keys.
			return replyTokens(4)(m)
		})
		f.startEngine("b", replyTokens(0))
		f.admit("a", 0, cpu, 4)
		f.admit("b", 0, cpu, 99)
		if ev, _ := f.do(moveOf("a", "b", 4)); Cause(ev.Cause) != CauseNotArrived {
			t.Errorf("got cause %q, want %q", ev.Cause, CauseNotArrived)
		}
	})
}

// A prompt with a token ID above 2^63-1 has no keys, so its move is not confirmed.
func TestMove_HugeTokenID(t *testing.T) {
	inVirtualTime(t, Options{KeysOf: keysOf}, func(t *testing.T, f *fixture) {
		f.startEngine("a", replyTokens(4))
		f.startEngine("b", replyTokens(0))
		f.admit("a", 0, cpu, 4)
		c := moveOf("a", "b", 4)
		(*c.Tokens)[0] = lmcache.LargeTokenOf(1 << 63)
		if ev, err := f.do(c); err != nil || ev.Confirmed != "" {
			t.Errorf("got %+v, %v, want success without a confirmation", ev, err)
		}
	})
}
