package executor

import (
	"cmp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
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

// foreignKey is a key under a hash profile that the executor does not know.
const foreignKey registry.Key = 99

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
	// The source has the ranks 0 and 1, and the destination the ranks 3 and 5.
	var (
		indexed        = keysByRank{0: {key1, key2}, 1: {key1, key2}}
		arrived        = keysByRank{3: {key1, key2}, 5: {key1, key2}}
		foreignIndexed = keysByRank{0: {foreignKey}, 1: {foreignKey}}
		foreignArrived = keysByRank{3: {foreignKey}, 5: {foreignKey}}
		bothSendAll    = [2]int64{twoChunks, twoChunks}
	)
	// The copy flags of the messages that each rank of the source receives.
	var (
		copyOnly      = []bool{true}
		copyAndDelete = []bool{true, false}
		oneStep       = []bool{false}
	)
	for _, tt := range []struct {
		name          string
		tokens        int        // the length of the prompt
		source        keysByRank // what the index lists before the move
		replies       [2]int64   // the number of tokens that each rank of the source claims to have sent
		reported      keysByRank // by the destination, a second after the copy
		reportedIn    string     // the location of that report; the default is the CPU cache
		wantSteps     []bool
		wantCause     Cause
		wantConfirmed bool
	}{
		{
			name:   "all ranks report",
			tokens: threeChunks + 1, source: indexed, replies: bothSendAll,
			reported:  arrived,
			wantSteps: copyAndDelete, wantConfirmed: true,
		},
		{
			name:   "new engine reports nothing",
			tokens: twoChunks, source: indexed, replies: bothSendAll,
			wantSteps: copyOnly, wantCause: CauseNotArrived,
		},
		{
			name:   "disk-only engine",
			tokens: twoChunks, source: indexed, replies: bothSendAll,
			reported: arrived, reportedIn: disk,
			wantSteps: copyOnly, wantCause: CauseNotArrived,
		},
		{
			name:   "one rank lacks a chunk",
			tokens: twoChunks, source: indexed, replies: bothSendAll,
			reported:  keysByRank{3: {key1, key2}, 5: {key1}},
			wantSteps: copyOnly, wantCause: CauseNotArrived,
		},
		{
			name:   "one rank has only the tail",
			tokens: twoChunks, source: indexed, replies: bothSendAll,
			reported:  keysByRank{3: {key1, key2}, 5: {key2}},
			wantSteps: copyOnly, wantCause: CauseNotArrived,
		},
		{
			name:   "MLA model",
			tokens: twoChunks, source: keysByRank{0: {key1, key2}}, replies: [2]int64{twoChunks, 0},
			reported:  keysByRank{3: {key1, key2}},
			wantSteps: copyAndDelete, wantConfirmed: true,
		},
		{
			name:   "partial chunk is ignored",
			tokens: twoChunks, source: indexed, replies: [2]int64{6, 6},
			reported:  keysByRank{3: {key1}, 5: {key1}},
			wantSteps: copyAndDelete, wantConfirmed: true,
		},
		{
			name:   "less than a chunk",
			tokens: twoChunks, source: indexed, replies: [2]int64{3, 3},
			wantSteps: copyOnly, wantCause: CauseNotArrived,
		},
		{
			name:   "count exceeds the prompt",
			tokens: twoChunks, source: indexed, replies: [2]int64{600, 600},
			reported:  arrived,
			wantSteps: copyAndDelete, wantConfirmed: true,
		},
		{
			name:   "ranks disagree",
			tokens: twoChunks, source: indexed, replies: [2]int64{twoChunks, oneChunk},
			reported:  arrived,
			wantSteps: copyOnly, wantCause: CauseDisagree,
		},
		{
			name:      "nothing to move",
			tokens:    256,
			wantSteps: copyOnly,
		},
		{
			name:   "source has not reported",
			tokens: 256, replies: bothSendAll,
			reported:  arrived,
			wantSteps: copyAndDelete, wantConfirmed: true,
		},
		{
			name:   "neither has reported",
			tokens: 256, replies: bothSendAll,
			wantSteps: copyOnly, wantCause: CauseNotArrived,
		},
		{
			name:   "unknown profile",
			tokens: 256, source: foreignIndexed, replies: bothSendAll,
			reported:  foreignArrived,
			wantSteps: copyAndDelete,
		},
		{
			name:   "unknown profile, disk-only engine",
			tokens: 256, source: foreignIndexed, replies: bothSendAll,
			reported: foreignArrived, reportedIn: disk,
			wantSteps: copyOnly, wantCause: CauseNotArrived,
		},
		{
			name:   "short, unindexed prompt",
			tokens: twoChunks, source: foreignIndexed, replies: bothSendAll,
			wantSteps: oneStep,
		},
		{
			name:   "empty prompt",
			tokens: 0, source: indexed,
			wantSteps: oneStep,
		},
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
					f.admitAll("b", cmp.Or(tt.reportedIn, cpu), tt.reported)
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
		source := f.startEngine("a", replyTokens(oneChunk), replyTokens(0))
		f.startEngine("b", replyTokens(0), replyTokens(0))
		f.admit("a", 0, cpu, key1)
		defer time.AfterFunc(time.Second, func() {
			f.admit("a", 1, cpu, key1, key2)
			f.admit("b", 0, cpu, key1)
		}).Stop()

		wantWarnings(t, f.wantDone(moveOf("a", "b", twoChunks), oneChunk), "useless without its beginning")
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
	for name, key := range map[string]registry.Key{"unknown profile": foreignKey, "lossy index": key1} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, Options{KeysOf: keysOf}, func(t *testing.T, f *fixture) {
				source := f.startEngine("a", replyTokens(oneChunk))[0]
				f.startEngine("b", replyTokens(0))
				f.admit("a", 0, cpu, key)
				f.admit("b", 0, cpu, key)
				if name == "lossy index" {
					f.loseEvent("b")
				}
				wantWarnings(t, f.wantDone(moveOf("a", "b", 256), oneChunk), "cannot confirm", `"a" keeps the prompt`)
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
		source := f.startEngine("a", replyTokens(oneChunk))[0]
		f.startEngine("b", replyTokens(0))
		f.admit("a", 0, cpu, key1)
		c := moveOf("a", "b", oneChunk)
		c.Copy = new(true)
		if ev, _ := f.do(c); Cause(ev.Cause) != CauseNotArrived {
			t.Errorf("without a report: got cause %q, want %q", ev.Cause, CauseNotArrived)
		}
		f.admit("b", 0, cpu, key1)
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
				return replyTokens(oneChunk)(m)
			}
			return nil
		})[0]
		f.startEngine("b", replyTokens(0))
		f.admit("a", 0, cpu, key1)
		f.admit("b", 0, cpu, key1)
		ev, _ := f.do(moveOf("a", "b", threeChunks))
		if ev.State != registry.EventPartial || !strings.Contains(ev.Detail, "may still have them") {
			t.Fatalf("got %+v, want a partial move", ev)
		}
		if got := len(*source.requests()[1].(*lmcache.MoveWorkerMsg).Tokens); got != oneChunk {
			t.Errorf("got a delete of %d tokens, want %d", got, oneChunk)
		}
	})
}

// The keys are computed before the copy is sent, because the source may lose the chunks meanwhile.
func TestMove_ComputesKeysBeforeSending(t *testing.T) {
	inVirtualTime(t, Options{KeysOf: keysOf}, func(t *testing.T, f *fixture) {
		f.startEngine("a", func(m lmcache.Message) []byte {
			f.register("a", 0, 100, "") // This drops the worker's keys.
			return replyTokens(oneChunk)(m)
		})
		f.startEngine("b", replyTokens(0))
		f.admit("a", 0, cpu, key1)
		f.admit("b", 0, cpu, foreignKey)
		if ev, _ := f.do(moveOf("a", "b", oneChunk)); Cause(ev.Cause) != CauseNotArrived {
			t.Errorf("got cause %q, want %q", ev.Cause, CauseNotArrived)
		}
	})
}

// A prompt with a token ID above 2^63-1 has no keys, so its move is not confirmed.
func TestMove_HugeTokenID(t *testing.T) {
	inVirtualTime(t, Options{KeysOf: keysOf}, func(t *testing.T, f *fixture) {
		f.startEngine("a", replyTokens(oneChunk))
		f.startEngine("b", replyTokens(0))
		f.admit("a", 0, cpu, key1)
		c := moveOf("a", "b", oneChunk)
		(*c.Tokens)[0] = lmcache.LargeTokenOf(1 << 63)
		if ev, err := f.do(c); err != nil || ev.Confirmed != "" {
			t.Errorf("got %+v, %v, want success without a confirmation", ev, err)
		}
	})
}
