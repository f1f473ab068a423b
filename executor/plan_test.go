package executor

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// Each rank gets one message, with the fields and the event ID format of LMCache's controller.
func TestDo_EveryRankGetsItsMessage(t *testing.T) {
	f := newFixture(t, Options{})
	ranks := f.startEngine("a", replyTokens(512), replyTokens(512))
	partners := f.startEngine("b", replyTokens(1), replyTokens(1))
	tokens := new(lmcache.TokensOf(1, 2, 3))
	source := cpuOf("a")
	dest := registry.Target{Instance: "b", Location: "L2"}
	yes := true

	for _, tt := range []struct {
		command Command
		prefix  string // of the event ID
		idForm  string // of the worker's event ID, before the UUID; %d is the rank
		want    func(id string, rank int) lmcache.Message
	}{
		{
			command: Command{Kind: registry.CommandClear, Source: source},
			prefix:  "Clear",
			idForm:  "Worker%dClear",
			want: func(id string, _ int) lmcache.Message {
				return &lmcache.ClearWorkerMsg{WorkerEventID: id, Location: cpu}
			},
		},
		{
			command: Command{Kind: registry.CommandPin, Source: source, Tokens: tokens},
			prefix:  "Pin",
			idForm:  "Worker%dPin",
			want: func(id string, _ int) lmcache.Message {
				return &lmcache.PinWorkerMsg{WorkerEventID: id, Location: cpu, Tokens: *tokens}
			},
		},
		{
			command: Command{Kind: registry.CommandMove, Source: source, Dest: dest, Tokens: tokens, Copy: &yes},
			prefix:  "Move",
			idForm:  "MoveWorker%d",
			want: func(id string, rank int) lmcache.Message {
				return &lmcache.MoveWorkerMsg{WorkerEventID: id, OldPosition: cpu,
					NewPosition: [2]string{partners[rank].peerURL(), "L2"}, Tokens: tokens, Copy: &yes}
			},
		},
		{
			command: Command{Kind: registry.CommandCompress, Source: source, Method: "cachegen", Tokens: tokens},
			prefix:  "Compress",
			idForm:  "CompressWorker%d",
			want: func(id string, _ int) lmcache.Message {
				return &lmcache.CompressWorkerMsg{WorkerEventID: id, Method: "cachegen", Location: cpu, Tokens: tokens}
			},
		},
		{
			command: Command{Kind: registry.CommandDecompress, Source: source, Method: "m"},
			prefix:  "Decompress",
			idForm:  "DecompressWorker%d",
			want: func(id string, _ int) lmcache.Message {
				return &lmcache.DecompressWorkerMsg{WorkerEventID: id, Method: "m", Location: cpu}
			},
		},
	} {
		t.Run(string(tt.command.Kind), func(t *testing.T) {
			if ev := f.wantDone(tt.command, 512); !strings.HasPrefix(ev.ID, tt.prefix) || len(ev.Workers) != 2 {
				t.Fatalf("got %+v, want the ID prefix %q and 2 workers", ev, tt.prefix)
			}
			for rank, w := range ranks {
				got := w.requests()
				m := got[len(got)-1]
				id := workerEventID(m)
				if !strings.HasPrefix(id, fmt.Sprintf(tt.idForm, rank)) {
					t.Errorf("rank %d: got worker event ID %q, want prefix %q", rank, id, fmt.Sprintf(tt.idForm, rank))
				}
				if diff := cmp.Diff(tt.want(id, rank), m); diff != "" {
					t.Errorf("rank %d (-want +got):\n%s", rank, diff)
				}
			}
		})
	}
}

func workerEventID(m lmcache.Message) string {
	switch m := m.(type) {
	case *lmcache.ClearWorkerMsg:
		return m.WorkerEventID
	case *lmcache.PinWorkerMsg:
		return m.WorkerEventID
	case *lmcache.CompressWorkerMsg:
		return m.WorkerEventID
	case *lmcache.DecompressWorkerMsg:
		return m.WorkerEventID
	case *lmcache.MoveWorkerMsg:
		return m.WorkerEventID
	}
	return ""
}

// An invalid command is rejected before anything is written to the log.
func TestDo_InvalidCommand(t *testing.T) {
	f := newFixture(t, Options{})
	f.register("one", 0, 1, "p")
	f.register("two", 0, 1, "p")
	f.register("two", 1, 2, "p")
	f.register("nop2p", 0, 3, "")
	move := func(from, to string) Command {
		return Command{Kind: registry.CommandMove, Source: registry.Target{Instance: from},
			Dest: registry.Target{Instance: to}}
	}
	for _, tt := range []struct {
		name    string
		command Command
		check   func(error) bool
		text    string
	}{
		{"unknown instance", clearOf("nobody"), isA[*UnknownInstanceError], `"nobody"`},
		{"empty instance", clearOf(""), isA[*UnknownInstanceError], `""`},
		{"unknown destination", move("one", "nobody"), isA[*UnknownInstanceError], `"nobody"`},
		{"unequal ranks", move("one", "two"), isA[*PlanError], `"one" has 1 workers and "two" has 2`},
		{"onto itself", move("two", "two"), isA[*PlanError], `both "" of instance "two"`},
		{"no P2P at the destination", move("one", "nop2p"), isA[*PlanError], "peer_init_url"},
		{"unknown command", Command{Kind: "explode"}, func(error) bool { return true }, `"explode"`},
		{"pin without tokens", Command{Kind: registry.CommandPin, Source: registry.Target{Instance: "one"}},
			func(error) bool { return true }, "tokens"},
		{"long event id", Command{Kind: registry.CommandClear, EventID: strings.Repeat("x", 129)},
			func(error) bool { return true }, "129 characters"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			before := f.log.Registry().Digest()
			_, err := f.do(tt.command)
			if err == nil || !tt.check(err) || !strings.Contains(err.Error(), tt.text) {
				t.Errorf("got error %v, want one with %q", err, tt.text)
			}
			if f.log.Registry().Digest() != before {
				t.Error("got a new digest, want the state unchanged")
			}
		})
	}
}

// A worker that sends events without registering has no address, so it can be neither a source nor a destination.
func TestDo_UnregisteredWorker(t *testing.T) {
	f := newFixture(t, Options{})
	w := f.startEngine("known", replyTokens(1))[0]
	f.report("i", 0, cpu, registry.Ops{Keys: []registry.Key{1}, At: registry.Micros(time.Now().UnixMicro())})
	for _, c := range []Command{clearOf("i"), moveOf("i", "known", 1), moveOf("known", "i", 1)} {
		_, err := f.do(c)
		var refused *PlanError
		if !errors.As(err, &refused) || refused.Code != "unregistered" ||
			!strings.Contains(refused.Detail, `worker 0 of instance "i"`) {
			t.Errorf("%s from %q: got %v, want the code unregistered", c.Kind, c.Source.Instance, err)
		}
	}
	w.wantRequests(t, 0)
}
