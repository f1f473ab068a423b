package executor

import (
	"context"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// disputedLog is the log of a cluster whose replicas disagree about the state.
type disputedLog struct{ lifecycle.Log }

func (disputedLog) CheckDeletes() error { return statecheck.ErrUncertain }

func (l disputedLog) Propose(ctx context.Context, entry []byte) (cluster.Applied, error) {
	applied, err := l.Log.Propose(ctx, entry)
	applied.Checker = l
	return applied, err
}

func (l disputedLog) ProposeAll(ctx context.Context, entries [][]byte) ([]cluster.Applied, error) {
	return memlog.ProposeEach(ctx, l, entries)
}

// While the replicas' states have diverged, only commands that delete nothing are sent.
func TestDo_DeletesPauseWhileReplicasDisagree(t *testing.T) {
	log := memlog.New()
	f := newFixtureWithLog(t, log, Options{Log: disputedLog{log}})
	worker := f.startEngine("a", replyTokens(1))[0]
	f.startEngine("b", replyTokens(1))

	tokens, yes := lmcache.TokensOf(1, 2, 3), true
	source, dest := clearOf("a").Source, clearOf("b").Source
	for _, tt := range []struct {
		name    string
		command Command
		sent    bool
	}{
		{"clear", clearOf("a"), false},
		{"move", Command{Kind: registry.CommandMove, Source: source, Dest: dest, Tokens: &tokens}, false},
		{"copy", Command{Kind: registry.CommandMove, Source: source, Dest: dest, Tokens: &tokens, Copy: &yes}, true},
		{"pin", Command{Kind: registry.CommandPin, Source: source, Tokens: &tokens}, true},
	} {
		before := len(worker.requests())
		event, err := f.do(tt.command)
		sent := len(worker.requests()) > before
		hasWrongCause := !sent && event.Cause != string(CauseUnsent)
		if sent != tt.sent || hasWrongCause {
			t.Errorf("%s: got sent = %t with %+v, %v, want %t", tt.name, sent, event, err, tt.sent)
		}
	}
}
