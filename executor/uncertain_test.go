package executor

import (
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/statecheck"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// disputed is the checker of a cluster whose replicas disagree about the state.
type disputed struct{}

func (disputed) CheckDeletes() error { return statecheck.ErrUncertain }

func TestNew_RequiresAChecker(t *testing.T) {
	log := memlog.New()
	_, err := New(Options{Log: struct{ Log }{log}, Registry: log.Registry})
	if err == nil || !strings.Contains(err.Error(), "no Checker") {
		t.Errorf("got %v, want an error about the missing Checker", err)
	}
}

func TestDo_DeletesPauseWhileReplicasDisagree(t *testing.T) {
	log := memlog.New()
	e, err := New(Options{Log: log, Checker: disputed{}, Registry: log.Registry})
	if err != nil {
		t.Fatal(err)
	}
	w := &world{t: t, log: log, exec: e}
	w.lead(1)
	worker := w.fleet("a", say(1))[0]
	w.fleet("b", say(1))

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
		before := len(worker.got())
		event, err := e.Do(within(t, wait), tt.command)
		if sent := len(worker.got()) > before; sent != tt.sent || !sent && event.Cause != string(CauseUnsent) {
			t.Errorf("%s: sent is %v, with %+v and error %v; want sent to be %v", tt.name, sent, event, err, tt.sent)
		}
	}
}
