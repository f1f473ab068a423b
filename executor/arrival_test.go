package executor

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

const cpu = "LocalCPUBackend"

// chunk is the number of tokens in a chunk, whose key is the number of its last token.
const chunk = 4

// keysOf gives the keys of an instance that holds the first chunk.
func keysOf(r *registry.Registry, instance string, tokens []int64) (last func(int) (registry.Key, bool), ok bool) {
	return func(n int) (registry.Key, bool) {
		return registry.Key(n / chunk * chunk), n >= chunk
	}, r.HeldBy(chunk, instance)
}

// admit has a worker report the keys of a prompt's chunks.
func (w *world) admit(instance string, rank int64, location string, keys ...registry.Key) {
	w.t.Helper()
	b := fsm.NewBatch(registry.SessionID{1})
	b.Ops(registry.Ops{Stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: instance, Worker: rank},
		Location: location}, Keys: keys, At: 1})
	w.log.Commit(w.t, b.Encode(w.nextBatch(), 1))
}

// nextBatch numbers the next entry of the world's workers.
func (w *world) nextBatch() uint64 { return uint64(w.log.Len()) + 1 }

func prompt(n int) *[]lmcache.Token {
	ids := make([]int64, n)
	tokens := lmcache.TokensOf(ids...)
	return &tokens
}

func moveOf(from, to string, tokens int) Command {
	return Command{Kind: registry.CommandMove, Tokens: prompt(tokens),
		Source: registry.Target{Instance: from, Location: cpu}, Dest: registry.Target{Instance: to, Location: cpu}}
}

const disk = "LocalDiskBackend"

// copyFlags returns the copy field of each move that a worker has received.
func (x *worker) copyFlags() (flags []bool) {
	for _, m := range x.got() {
		keep := m.(*lmcache.MoveWorkerMsg).Copy
		flags = append(flags, keep != nil && *keep)
	}
	return flags
}

// keysByRank has the keys that the ranks of an instance report.
type keysByRank map[int64][]registry.Key

func (w *world) admitAll(instance, location string, keys keysByRank) {
	for rank := range keys {
		w.admit(instance, rank, location, keys[rank]...)
	}
}

// A move deletes only after every destination rank that was sent chunks has reported the last one. The response of the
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
			simulated(t, Options{KeysOf: keysOf}, func(t *testing.T, w *world) {
				source := w.fleet("a", say(tt.replies[0]), say(tt.replies[1]))
				w.register("b", 5, 100, "peer-5")
				w.register("b", 3, 101, "peer-3")
				w.admitAll("a", cpu, tt.source)
				defer time.AfterFunc(time.Second, func() {
					if got := source[0].copyFlags(); !slices.Equal(got, copyOnly) {
						t.Errorf("before the report: got copy flags %v, want %v", got, copyOnly)
					}
					w.admitAll("b", tt.location, tt.reported)
				}).Stop()

				ev, err := w.exec.Do(within(t, wait), moveOf("a", "b", tt.tokens))
				if Cause(ev.Cause) != tt.wantCause || (err == nil) != (tt.wantCause == "") {
					t.Errorf("got cause %q and error %v, want cause %q", ev.Cause, err, tt.wantCause)
				}
				if (ev.Confirmed == registry.MoveConfirmed) != tt.wantConfirmed || ev.Confirm != nil {
					t.Errorf("got confirmation %q, want confirmed = %t", ev.Confirmed, tt.wantConfirmed)
				}
				for rank, x := range source {
					if got := x.copyFlags(); !slices.Equal(got, tt.wantSteps) {
						t.Errorf("rank %d: got copy flags %v, want %v", rank, got, tt.wantSteps)
					}
				}
			})
		})
	}
}

// A copy is confirmed like a move, but never deletes.
func TestMove_Copy(t *testing.T) {
	simulated(t, Options{KeysOf: keysOf}, func(t *testing.T, w *world) {
		source := w.fleet("a", say(4))[0]
		w.fleet("b", silence)
		w.admit("a", 0, cpu, 4)
		c := moveOf("a", "b", 4)
		c.Copy = new(true)
		if ev, _ := w.exec.Do(within(t, wait), c); Cause(ev.Cause) != CauseNotArrived {
			t.Errorf("without a report: got cause %q, want %q", ev.Cause, CauseNotArrived)
		}
		w.admit("b", 0, cpu, 4)
		if ev, err := w.exec.Do(within(t, wait), c); err != nil || ev.Confirmed != registry.MoveConfirmed {
			t.Errorf("with a report: got %+v, %v, want a confirmed copy", ev, err)
		}
		if got, want := source.copyFlags(), []bool{true, true}; !slices.Equal(got, want) {
			t.Errorf("got copy flags %v, want %v", got, want)
		}
	})
}

// The second step deletes only the copied prefix. If it fails, the move is partial.
func TestMove_FailedDelete(t *testing.T) {
	simulated(t, Options{KeysOf: keysOf}, func(t *testing.T, w *world) {
		source := w.fleet("a", func(m lmcache.Message) []byte {
			if *m.(*lmcache.MoveWorkerMsg).Copy {
				return say(4)(m)
			}
			return nil
		})[0]
		w.fleet("b", silence)
		w.admit("a", 0, cpu, 4)
		w.admit("b", 0, cpu, 4)
		ev, _ := w.exec.Do(within(t, wait), moveOf("a", "b", 12))
		if ev.State != registry.EventPartial || !strings.Contains(ev.Detail, "may still have them") {
			t.Fatalf("got %+v, want a partial move", ev)
		}
		if got := len(*source.got()[1].(*lmcache.MoveWorkerMsg).Tokens); got != 4 {
			t.Errorf("got a delete of %d tokens, want 4", got)
		}
	})
}

// The keys are computed before the copy is sent, because the source may lose the chunks meanwhile.
func TestMove_ComputesKeysBeforeSending(t *testing.T) {
	simulated(t, Options{KeysOf: keysOf}, func(t *testing.T, w *world) {
		w.fleet("a", func(m lmcache.Message) []byte {
			w.register("a", 0, 100, "") // This drops the worker's keys.
			return say(4)(m)
		})
		w.fleet("b", silence)
		w.admit("a", 0, cpu, 4)
		w.admit("b", 0, cpu, 99)
		if ev, _ := w.exec.Do(within(t, wait), moveOf("a", "b", 4)); Cause(ev.Cause) != CauseNotArrived {
			t.Errorf("got cause %q, want %q", ev.Cause, CauseNotArrived)
		}
	})
}

// A prompt with a token ID above 2^63-1 has no keys, so its move is not confirmed.
func TestMove_HugeTokenID(t *testing.T) {
	simulated(t, Options{KeysOf: keysOf}, func(t *testing.T, w *world) {
		w.fleet("a", say(4))
		w.fleet("b", silence)
		w.admit("a", 0, cpu, 4)
		c := moveOf("a", "b", 4)
		(*c.Tokens)[0] = lmcache.LargeTokenOf(1 << 63)
		if ev, err := w.exec.Do(within(t, wait), c); err != nil || ev.Confirmed != "" {
			t.Errorf("got %+v, %v, want success without a confirmation", ev, err)
		}
	})
}
