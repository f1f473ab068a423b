package executor

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// The workers' replies determine the state and cause of a failure. It is logged, a retry with the same event ID returns
// it again, and the index is unchanged.
func TestDo_Failures(t *testing.T) {
	failing := replyWith(&lmcache.ErrorMsg{Error: "Worker error: no such location"})
	for _, tt := range []struct {
		name    string
		replies []replyFunc
		state   registry.EventState
		cause   Cause
		detail  string
	}{
		{"worker error", []replyFunc{failing}, registry.EventFailed, CauseWorkerError,
			"Worker error: no such location"},
		{"empty error", []replyFunc{replyWith(&lmcache.ErrorMsg{Error: " "})}, registry.EventFailed,
			CauseWorkerError, "empty error message"},
		{"one of two fails", []replyFunc{replyTokens(5), failing}, registry.EventPartial, CausePartial,
			`1 of 2 workers succeeded; worker "i"/1 returned an error`},
		{"counts differ", []replyFunc{replyTokens(512), replyTokens(256)}, registry.EventPartial, CauseDisagree,
			"worker 0 reports 512 tokens, worker 1 reports 256 tokens"},
		{"garbage", []replyFunc{replyBytes(0xc1)}, registry.EventFailed, CauseBadResponse, "cannot be decoded"},
		{"nil", []replyFunc{replyBytes(0xc0)}, registry.EventFailed, CauseBadResponse, "cannot be decoded"},
		{"another command's reply", []replyFunc{replyWith(&lmcache.PinWorkerRetMsg{NumTokens: 5})},
			registry.EventFailed, CauseBadResponse, "responded with PinWorkerRetMsg, want ClearWorkerRetMsg"},
		{"negative count", []replyFunc{replyTokens(-7)}, registry.EventFailed, CauseBadResponse, "token count of -7"},
		{"silent", []replyFunc{noReply}, registry.EventTimedOut, CauseTimeout,
			"did not respond within 300ms; it may still execute the command"},
		{"one of two silent", []replyFunc{noReply, replyTokens(5)}, registry.EventPartial, CausePartial,
			`worker "i"/0 did not respond`},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, Options{Deadline: 300 * time.Millisecond}, func(t *testing.T, f *fixture) {
				f.startEngine("i", tt.replies...)
				ev := f.wantFailure(clearOf("i"), tt.state, tt.cause, tt.detail)
				if logged, _ := f.log.Registry().Event(ev.ID); logged.State != tt.state {
					t.Errorf("got logged state %q, want %q", logged.State, tt.state)
				}
				if retry := f.wantFailure(clearWithID(ev.ID), tt.state, tt.cause, ""); retry.Detail != ev.Detail {
					t.Errorf("retry: got detail %q, want %q", retry.Detail, ev.Detail)
				}
				if got := f.log.Registry().Totals().Keys; got != 0 {
					t.Errorf("got %d keys in the index, want 0", got)
				}
			})
		})
	}
}

// With an MLA model, rank 0 stores all chunks and the other ranks reply 0. A 0 counts as a disagreement only if its
// rank has stored chunks.
func TestDo_RanksThatStoreNothing(t *testing.T) {
	for _, tt := range []struct {
		name    string
		stores  []int64 // the ranks that have reported chunks
		replies []replyFunc
		tokens  int64
		cause   Cause
	}{
		{name: "rank 0 stores for all", stores: []int64{0},
			replies: []replyFunc{replyTokens(512), replyTokens(0), replyTokens(0)}, tokens: 512},
		{name: "rank 0 lacks the prompt", stores: []int64{0},
			replies: []replyFunc{replyTokens(0), replyTokens(0), replyTokens(0)}, tokens: 0},
		{name: "rank 1 has lost its chunks", stores: []int64{0, 1},
			replies: []replyFunc{replyTokens(512), replyTokens(0)}, cause: CauseDisagree},
		{name: "an empty rank has a count", stores: []int64{0},
			replies: []replyFunc{replyTokens(512), replyTokens(256)}, cause: CauseDisagree},
		{name: "rank 0 times out", stores: []int64{0},
			replies: []replyFunc{noReply, replyTokens(0)}, cause: CausePartial},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, Options{Deadline: 300 * time.Millisecond}, func(t *testing.T, f *fixture) {
				f.startEngine("i", tt.replies...)
				for _, rank := range tt.stores {
					f.admit("i", rank, cpu, 1)
				}
				ev, err := f.do(pinOf("i", 512))
				if ev.NumTokens != tt.tokens || Cause(ev.Cause) != tt.cause || (err != nil) != (tt.cause != "") {
					t.Errorf("got %+v, %v, want %d tokens, cause %q", ev, err, tt.tokens, tt.cause)
				}
			})
		})
	}
}

// An unpin that is repeated after a failover may find that only some ranks still have the pin.
func TestDo_UnpinAcceptsRanksThatDiffer(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		for rank, w := range f.startEngine("i", replyTokens(0), replyTokens(512)) {
			f.commitBatch(2, func(b *fsm.Batch) {
				b.Register(registry.Registration{WorkerRef: workerRef("i", int64(rank)), IP: "127.0.0.1", Port: w.port,
					At: 2, Plugin: true, ReleasesPins: true, PluginProtocol: pluginwire.OldestSupported})
			})
			f.admit("i", int64(rank), cpu, 1)
		}
		unpin := pinOf("i", 512)
		unpin.Kind = registry.CommandUnpin
		if ev, err := f.do(unpin); err != nil || ev.NumTokens != 512 {
			t.Errorf("got %+v, %v, want 512 tokens", ev, err)
		}
	})
}

// The ranks of a new engine may report their first chunks after the command was planned.
func TestDo_RankBeginsToStoreDuringTheCommand(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		f.startEngine("i", replyTokens(512), func(m lmcache.Message) []byte {
			f.admit("i", 1, cpu, 1)
			return replyTokens(0)(m)
		})
		if ev, err := f.do(pinOf("i", 512)); Cause(ev.Cause) != CauseDisagree {
			t.Errorf("got %+v, %v, want cause %q", ev, err, CauseDisagree)
		}
	})
}

// An operation records the result of each worker. A command's deadline overrides the default.
func TestDo_RecordsEachWorkersResult(t *testing.T) {
	inVirtualTime(t, Options{Deadline: time.Minute}, func(t *testing.T, f *fixture) {
		f.startEngine("i", replyTokens(5), replyWith(&lmcache.ErrorMsg{Error: "Worker error: 'cachegen'"}), noReply)
		c := Command{Kind: registry.CommandCompress, Source: registry.Target{Instance: "i", Location: "L"},
			Method: "cachegen", Tokens: promptOf(4), Deadline: 100 * time.Millisecond}
		ev := f.wantFailure(c, registry.EventPartial, CausePartial, "")
		result := func(rank int64, state registry.EventState, tokens int64, text string) registry.WorkerOutcome {
			return registry.WorkerOutcome{Instance: "i", Worker: rank, State: state,
				NumTokens: tokens, Error: text}
		}
		want := []registry.WorkerOutcome{
			result(0, registry.EventDone, 5, ""),
			result(1, registry.EventFailed, 0, "returned an error: Worker error: 'cachegen'"),
			result(2, registry.EventTimedOut, 0, "did not respond within 100ms; it may still execute the command"),
		}
		logged, _ := f.log.Registry().Event(ev.ID)
		if diff := cmp.Diff(want, logged.Workers); diff != "" {
			t.Errorf("results (-want +got):\n%s", diff)
		}
	})
}
