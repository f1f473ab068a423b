package diagnose

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

func TestReportAddresses(t *testing.T) {
	now := time.Now()
	at := registry.Micros(now.UnixMicro())
	a, b := registry.WorkerRef{Instance: "a"}, registry.WorkerRef{Instance: "b"}
	hint := func(w registry.WorkerRef, hints registry.AddressHints) func(*registry.Registry) {
		return func(r *registry.Registry) { r.UpdateAddressHints(w, func(h *registry.AddressHints) { *h = hints }) }
	}
	hearA := func(r *registry.Registry) {
		r.ApplyLivenessReport(registry.LivenessReport{At: at, Heard: []registry.Heard{{WorkerRef: a, Any: at}}})
	}
	failClearOfB := func(r *registry.Registry) {
		r.BeginTerm(registry.TermBegin{Term: 1, At: at})
		r.CreateEvent(registry.EventCreate{ID: "e", Term: 1, At: at, Kind: registry.CommandClear})
		r.FinishEvent(registry.EventFinish{ID: "e", Term: 1, At: at, State: registry.EventFailed, Cause: "unreachable",
			Workers: []registry.WorkerOutcome{{WorkerRef: b, State: registry.EventFailed}}})
	}
	unreachable := hint(b, registry.AddressHints{Unreachable: "no response"})
	failMoveToB := func(r *registry.Registry) {
		r.BeginTerm(registry.TermBegin{Term: 1, At: at})
		r.CreateEvent(registry.EventCreate{ID: "e", Term: 1, At: at, Kind: registry.CommandMove,
			Dest: registry.Target{Instance: "b"}})
		r.FinishEvent(registry.EventFinish{ID: "e", Term: 1, At: at, State: registry.EventFailed, Cause: "unreachable"})
	}
	peerClosed := hint(b, registry.AddressHints{PeerUnreachable: "connection refused"})
	type steps = []func(*registry.Registry)
	for _, tt := range []struct {
		name, ip, p2pHost string // of b; both of a's are 10.0.0.1
		steps             steps
		want              string
	}{
		{"healthy", "10.0.0.2", "10.0.0.2", steps{hearA}, ""},
		{"replaced", "10.0.0.1", "10.0.0.1", nil, ""},
		{"replaced and refused", "10.0.0.1", "10.0.0.1", steps{hint(a, registry.AddressHints{CommandRefused: at})},
			"problem address_shared a"},
		{"shared", "10.0.0.1", "10.0.0.1", steps{hearA}, "notice address_shared a, notice address_shared b"},
		{"copied", "10.0.0.2", "10.0.0.1", nil, "notice wrong_p2p_address b"},
		{"copied and refused", "10.0.0.2", "10.0.0.1", steps{hint(b, registry.AddressHints{MoveRefused: at})},
			"problem wrong_p2p_address b"},
		{"refused long ago", "10.0.0.2", "10.0.0.1", steps{hint(b, registry.AddressHints{MoveRefused: at - 660e6})},
			"notice wrong_p2p_address b"},
		{"unreachable", "10.0.0.2", "10.0.0.2", steps{unreachable}, "notice address_unreachable b"},
		{"a command failed", "10.0.0.2", "10.0.0.2", steps{unreachable, failClearOfB}, "problem address_unreachable b"},
		{"no IPv4 route", "127.0.0.1", "gpu-2", steps{hearA, unreachable}, "notice no_ipv4_address b"},
		{"loopback leads to an engine", "127.0.0.1", "gpu-2", steps{hearA}, "notice address_shared b"},
		{"closed P2P port", "10.0.0.2", "gpu-2", steps{peerClosed}, "notice engine_p2p_unreachable b"},
		{"a move failed", "10.0.0.2", "gpu-2", steps{peerClosed, failMoveToB}, "problem engine_p2p_unreachable b"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			reg := registry.New(registry.Options{Shards: 1})
			reg.Register(registry.Registration{WorkerRef: a, IP: "10.0.0.1", Port: 1, PeerInitURL: new("10.0.0.1:2"),
				At: at - 60e6})
			reg.Register(registry.Registration{WorkerRef: b, IP: tt.ip, Port: 1, PeerInitURL: new(tt.p2pHost + ":2"),
				At: at - 30e6})
			for _, step := range tt.steps {
				step(reg)
			}
			var found []string
			others := ReportAddresses(reg, reg.Instances(), "n1", now, func(f problem.Finding) {
				found = append(found, fmt.Sprint(problem.SeverityOf(f), " ", f.Code, " ", f.Name))
			})
			if got := strings.Join(found, ", "); got != tt.want {
				t.Errorf("got %q, want %q", got, tt.want)
			}
			if want := 2 - strings.Count(tt.want, " address_") - strings.Count(tt.want, "ipv4"); len(others) != want {
				t.Errorf("got %d engines whose command address is fine, want %d", len(others), want)
			}
		})
	}
}
