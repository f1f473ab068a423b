package diagnose

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

// TestReportAddresses registers engine a at 10.0.0.1, for both commands and P2P. Engine b registers 30 seconds later,
// with the same ports and the addresses of the test case.
func TestReportAddresses(t *testing.T) {
	const second = 1_000_000 // in microseconds
	now := time.Now()
	at := registry.Micros(now.UnixMicro())
	a, b := registry.WorkerRef{Instance: "a"}, registry.WorkerRef{Instance: "b"}
	hint := func(w registry.WorkerRef, hints registry.AddressHints) func(*registry.Registry) {
		return func(r *registry.Registry) { r.UpdateAddressHints(w, func(h *registry.AddressHints) { *h = hints }) }
	}
	hearA := func(r *registry.Registry) {
		r.ApplyLivenessReport(registry.LivenessReport{At: at, LastSeen: []registry.LastSeen{{WorkerRef: a, Any: at}}})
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
		name        string
		ip, p2pHost string // of b
		steps       steps
		want        string // the severity, code and engine of each finding
		wantOthers  int    // the number of engines whose command address is fine
	}{
		{name: "healthy", ip: "10.0.0.2", p2pHost: "10.0.0.2", steps: steps{hearA}, wantOthers: 2},
		{name: "replaced", ip: "10.0.0.1", p2pHost: "10.0.0.1", wantOthers: 2},
		{
			name: "replaced and refused", ip: "10.0.0.1", p2pHost: "10.0.0.1",
			steps: steps{hint(a, registry.AddressHints{CommandRefused: at})},
			want:  "problem address_shared a", wantOthers: 1,
		},
		{
			name: "shared", ip: "10.0.0.1", p2pHost: "10.0.0.1", steps: steps{hearA},
			want: "notice address_shared a, notice address_shared b", wantOthers: 0,
		},
		{
			name: "copied", ip: "10.0.0.2", p2pHost: "10.0.0.1",
			want: "notice wrong_p2p_address b", wantOthers: 2,
		},
		{
			name: "copied and refused", ip: "10.0.0.2", p2pHost: "10.0.0.1",
			steps: steps{hint(b, registry.AddressHints{MoveRefused: at})},
			want:  "problem wrong_p2p_address b", wantOthers: 2,
		},
		{
			name: "refused long ago", ip: "10.0.0.2", p2pHost: "10.0.0.1",
			steps: steps{hint(b, registry.AddressHints{MoveRefused: at - 11*60*second})},
			want:  "notice wrong_p2p_address b", wantOthers: 2,
		},
		{
			name: "unreachable", ip: "10.0.0.2", p2pHost: "10.0.0.2", steps: steps{unreachable},
			want: "notice address_unreachable b", wantOthers: 1,
		},
		{
			name: "a command failed", ip: "10.0.0.2", p2pHost: "10.0.0.2", steps: steps{unreachable, failClearOfB},
			want: "problem address_unreachable b", wantOthers: 1,
		},
		{
			name: "no IPv4 route", ip: "127.0.0.1", p2pHost: "gpu-2", steps: steps{hearA, unreachable},
			want: "notice no_ipv4_address b", wantOthers: 1,
		},
		{
			name: "loopback leads to an engine", ip: "127.0.0.1", p2pHost: "gpu-2", steps: steps{hearA},
			want: "notice address_shared b", wantOthers: 1,
		},
		{
			name: "closed P2P port", ip: "10.0.0.2", p2pHost: "gpu-2", steps: steps{peerClosed},
			want: "notice engine_p2p_unreachable b", wantOthers: 2,
		},
		{
			name: "a move failed", ip: "10.0.0.2", p2pHost: "gpu-2", steps: steps{peerClosed, failMoveToB},
			want: "problem engine_p2p_unreachable b", wantOthers: 2,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			reg := registry.New(registry.Options{Shards: 1})
			reg.RaiseLevel(registry.NewestLevel)
			reg.Register(registry.Registration{WorkerRef: a, IP: "10.0.0.1", Port: 1, PeerInitURL: new("10.0.0.1:2"),
				At: at - 60*second})
			reg.Register(registry.Registration{WorkerRef: b, IP: tt.ip, Port: 1, PeerInitURL: new(tt.p2pHost + ":2"),
				At: at - 30*second})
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
			if len(others) != tt.wantOthers {
				t.Errorf("got %d engines whose command address is fine, want %d", len(others), tt.wantOthers)
			}
		})
	}
}
