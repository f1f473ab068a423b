package addresses

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/registry"
)

const minute = registry.Micros(60e6)

// fleet is a registry whose clock advances by a minute with each message.
type fleet struct {
	*registry.Registry
	now registry.Micros
}

func newFleet() *fleet { return &fleet{Registry: registry.New(registry.Options{Shards: 1})} }

func ref(name string) registry.WorkerRef { return registry.WorkerRef{Instance: name} }

func (f *fleet) register(name, ip string, port int64, peerURL string) {
	f.now += minute
	f.Register(registry.Registration{WorkerRef: ref(name), IP: ip, Port: port, PeerInitURL: &peerURL, At: f.now})
}

func (f *fleet) hear(name string) {
	f.now += minute
	heard := registry.LastSeen{WorkerRef: ref(name), Any: f.now}
	f.ApplyLivenessReport(registry.LivenessReport{At: f.now, LastSeen: []registry.LastSeen{heard}})
}

// run applies a script, whose steps are separated by semicolons. A step is one of:
//
//	NAME IP PORT P2P   an engine registers its command address, and its P2P address or "-"
//	heard NAME         the engine shows that it is alive
//	stores NAME        the engine sends a cache event, just after the previous step
func (f *fleet) run(script string) *fleet {
	for line := range strings.SplitSeq(script, "; ") {
		var port int64
		switch words := strings.Fields(line); words[0] {
		case "heard":
			f.hear(words[1])
		case "stores":
			stream := registry.StreamRef{WorkerRef: ref(words[1]), Location: registry.CPULocation}
			f.ApplyOps(registry.Ops{Stream: stream, Keys: []registry.Key{1}, At: f.now + 1})
		default:
			fmt.Sscan(words[2], &port)
			f.register(words[0], words[1], port, words[3])
		}
	}
	return f
}

// bookFor returns what the executor reads for a command.
func (f *fleet) bookFor(names ...string) *Book {
	var workers []registry.WorkerInfo
	for _, name := range names {
		workers = append(workers, f.Workers(name)...)
	}
	return ReadFor(f.Registry, workers)
}

func TestCommandConflict(t *testing.T) {
	for _, tt := range []struct {
		name    string
		script  string // see fleet.run
		refused string // the engines whose commands are refused
	}{
		{"two machines", "a 10.0.0.1 8500 -; b 10.0.0.2 8500 -; heard a", ""},
		{"one machine", "a 10.0.0.1 8500 -; b 10.0.0.1 8501 -; heard a", ""},
		{"one machine without a route", "a 127.0.0.1 8500 -; b 127.0.0.1 8501 -; heard a", ""},
		{"restart", "a 172.17.0.2 8500 -; heard a; a 172.17.0.2 8500 -", ""},
		{"restart with a new ID", "a 172.17.0.2 8500 -; heard a; b 172.17.0.2 8500 -", "a"},
		{"shared", "a 172.17.0.2 8500 -; b 172.17.0.2 8500 -; heard a", "a b"},
		{"shared, as an event shows at once", "a 172.17.0.2 8500 -; b 172.17.0.2 8500 -; stores a", "a b"},
		{"shared, and then corrected", "a 172.17.0.2 8500 -; b 172.17.0.2 8500 -; heard a; b 10.0.0.2 8500 -", ""},
		{"shared with the oldest of three", "a ::1 1 -; b localhost 1 -; c 127.0.0.1 1 -; heard a", "a b c"},
		{"brackets", "a [fd00::1] 8500 -; b fd00::1 8500 -; heard a", "a b"},
		{"loopback of another machine", "a 10.0.0.1 8500 -; b 127.0.0.1 8500 -; heard a", "b"},
		{"no command port", "a 10.0.0.1 0 -; b 10.0.0.1 0 -; heard a", ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newFleet().run(tt.script)
			var refused []string
			for _, w := range f.Workers("") {
				if f.bookFor(w.Instance).CommandConflict(w.WorkerRef) != nil {
					refused = append(refused, w.Instance)
				}
			}
			if got := strings.Join(refused, " "); got != tt.refused {
				t.Errorf("got refusals for %q, want %q", got, tt.refused)
			}
		})
	}
}

func TestMoveConflict(t *testing.T) {
	// Engines a and c are configured correctly, each on its own machine.
	const (
		a = "a 10.0.0.1 8500 10.0.0.1:8200; "
		c = "; c 10.0.0.3 8500 10.0.0.3:8200"
	)

	for _, tt := range []struct {
		name     string
		script   string // see fleet.run
		refused  string // the moves that are refused; "a>b" is a move from a to b
		reported string // the engines whose P2P address the status reports
	}{
		{
			name:   "two machines",
			script: a + "b 10.0.0.2 8500 10.0.0.2:8200",
		},
		{
			name:   "a second network",
			script: a + "b 10.0.0.2 8500 192.168.0.2:8200",
		},
		{
			name:   "LMCache's example",
			script: "a 10.0.0.1 8500 localhost:8200; b 10.0.0.1 8501 localhost:8202",
		},
		{
			name:    "restart with a new ID",
			script:  a + "b 10.0.0.1 8500 10.0.0.1:8200" + c,
			refused: "a>b b>a c>a", reported: "a",
		},
		{
			name:    "copied p2p_host",
			script:  a + "b 10.0.0.2 8500 tcp://10.0.0.1:8200" + c,
			refused: "a>b b>a c>b", reported: "b",
		},
		{
			name:    "copied on a second network",
			script:  "a 10.0.0.1 1 h:1; b 10.0.0.2 1 h:1; heard a" + c,
			refused: "a>b b>a c>a c>b", reported: "a b",
		},
		{
			name:    "copied ports",
			script:  "a 10.0.0.1 1 localhost:1; b 10.0.0.1 2 127.0.0.1:1; heard a",
			refused: "a>b b>a", reported: "a b",
		},
		{
			name:    "localhost on two machines",
			script:  "a 10.0.0.1 1 localhost:1; b 10.0.0.2 1 0.0.0.0:2",
			refused: "a>b b>a", reported: "a b",
		},
		{
			name:    "localhost in pairs",
			script:  "a 10.0.0.1 1 localhost:1; b 10.0.0.1 2 localhost:2; c 10.0.0.2 2 localhost:2",
			refused: "a>c b>c c>a c>b", reported: "a b c",
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newFleet().run(tt.script)
			var refused, reported []string
			for _, from := range f.Workers("") {
				for _, to := range f.Workers("") {
					book := f.bookFor(from.Instance, to.Instance)
					if from.Instance != to.Instance && book.MoveConflict(from.WorkerRef, to.WorkerRef) != nil {
						refused = append(refused, from.Instance+">"+to.Instance)
					}
				}
				if Read(f.Registry).PeerConflict(from.WorkerRef) != nil {
					reported = append(reported, from.Instance)
				}
			}
			if got := strings.Join(refused, " "); got != tt.refused {
				t.Errorf("got refusals for %q, want %q", got, tt.refused)
			}
			if got := strings.Join(reported, " "); got != tt.reported {
				t.Errorf("got conflicts for %q, want %q", got, tt.reported)
			}
		})
	}
}

// Engines start and stop on machines whose addresses may be equal. Once every running engine has been heard from, a
// command is allowed only if no other running engine has its address. It is always allowed right after a start. ReadFor
// must give the same verdicts as Read.
func TestConflicts_RandomFleets(t *testing.T) {
	ips := []string{"172.17.0.2", "172.17.0.2", "10.0.0.1", "10.0.0.2"} // by machine
	type machinePort struct{ machine, port int }

	rapid.Check(t, func(t *rapid.T) {
		f := newFleet()
		running := map[machinePort]string{}
		for range rapid.IntRange(1, 12).Draw(t, "starts") {
			place := machinePort{
				machine: rapid.IntRange(0, 3).Draw(t, "machine"),
				port:    rapid.IntRange(1, 2).Draw(t, "port"),
			}
			name := rapid.SampledFrom([]string{"a", "b", "c", "d", "e"}).Draw(t, "name")
			for other := range running {
				if running[other] == name {
					delete(running, other)
				}
			}
			running[place] = name
			host := rapid.SampledFrom([]string{ips[place.machine], "10.0.0.1", "localhost"}).Draw(t, "p2p_host")
			f.register(name, ips[place.machine], int64(place.port), fmt.Sprint(host, ":", place.port))
			if f.bookFor(name).CommandConflict(ref(name)) != nil {
				t.Fatalf("got a conflict for %s immediately after its start", name)
			}
		}
		for _, name := range running {
			f.hear(name)
		}
		all := Read(f.Registry)
		for _, w := range f.Workers("") {
			allowed := f.bookFor(w.Instance).CommandConflict(w.WorkerRef) == nil
			for place, name := range running {
				if allowed && name != w.Instance && ips[place.machine] == w.IP && int64(place.port) == w.Port {
					t.Fatalf("a command for %s is allowed, but may reach %s", w.Instance, name)
				}
			}
			for _, to := range f.Workers("") {
				got := f.bookFor(w.Instance, to.Instance).MoveConflict(w.WorkerRef, to.WorkerRef)
				if want := all.MoveConflict(w.WorkerRef, to.WorkerRef); (got == nil) != (want == nil) {
					t.Fatalf("move from %s to %s: got %+v, want %+v", w.Instance, to.Instance, got, want)
				}
			}
		}
	})
}

// Engine b seems to have replaced a at its command address, and d has taken the P2P address of c. Once a is heard from,
// it no longer seems replaced.
func TestContested(t *testing.T) {
	f := newFleet().run("a 172.17.0.2 1 -; b 172.17.0.2 1 -; c 10.0.0.1 1 h:1; d 10.0.0.2 1 h:1; e 10.0.0.3 1 -")
	for _, want := range [][]string{{"a", "c"}, {"c"}} {
		var got []string
		for _, c := range Read(f.Registry).Contested() {
			got = append(got, c.Instance)
		}
		slices.Sort(got)
		if !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
		f.hear("a")
	}
}

// BenchmarkFleet measures the check of one move, and the report of a whole fleet, with 1,000 engines of eight ranks.
func BenchmarkFleet(b *testing.B) {
	reg := registry.New(registry.Options{Shards: 1})
	reg.RaiseLevel(registry.NewestLevel)
	for i := range int64(8000) {
		engine, rank := i/8, i%8
		ip := fmt.Sprintf("10.0.%d.%d", engine/250, engine%250)
		reg.Register(registry.Registration{Instance: fmt.Sprint(engine), Worker: rank,
			IP: ip, Port: 8500 + rank, PeerInitURL: new(fmt.Sprint(ip, ":", 8200+rank))})
	}
	b.Run("move", func(b *testing.B) {
		workers := append(reg.Workers("500"), reg.Workers("501")...)
		for b.Loop() {
			ReadFor(reg, workers)
		}
	})
	b.Run("status", func(b *testing.B) {
		for b.Loop() {
			book := Read(reg)
			for w := range book.claims {
				book.CommandConflict(w)
				book.PeerConflict(w)
			}
		}
	})
}
