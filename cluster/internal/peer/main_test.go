package peer

import (
	"context"
	"errors"
	"net/http"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/testutil/leaks"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// patience is for a machine that does much else; tests that pass never use it up.
const patience = time.Minute

var errDisk = errors.New("no space left on device")

func ctxFor(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

// await waits until ok returns nil.
func await(t testing.TB, what string, ok func() error) {
	t.Helper()
	for began := time.Now(); ; <-time.After(2 * time.Millisecond) {
		late := time.Since(began) > patience
		err := ok()
		if err == nil {
			return
		}
		if late {
			t.Fatalf("%s: %v", what, err)
		}
	}
}

// testPort is a peer port without a node.
type testPort struct {
	*Port
	cluster *Cluster
}

// startPort starts the port of a node in a cluster, "" for none yet, with what it answers.
func startPort(t testing.TB, c Config, id, cluster string, answers ...func(*Port)) testPort {
	t.Helper()
	p := testPort{listen(t, c), NewCluster(id, cluster, nil)}
	for _, f := range answers {
		f(p.Port)
	}
	p.start()
	return p
}

func listen(t testing.TB, c Config) *Port {
	t.Helper()
	if c.Log == nil {
		c.Log = hclog.NewNullLogger()
	}
	if c.Network == nil {
		c.Network, c.Listen = TCP{}, "127.0.0.1:0"
	}
	p, err := Listen(context.Background(), c)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = p.Close()
		if err := p.Shutdown(ctxFor(t, patience)); err != nil {
			t.Error(err)
		}
	})
	return p
}

func (p testPort) start() {
	p.Start(Hooks{
		Cluster: p.cluster, Connected: func(string) {}, Lost: func(string) {},
		Address: func(s raft.Server) string { return string(s.Address) },
	})
}

func (p testPort) target() Target { return Target{p.cluster.node, p.Addr().String()} }

// below answers whole requests.
func below(path string, h http.HandlerFunc) func(*Port) {
	return func(p *Port) { p.HandleBelow(path, h) }
}

// at answers the requests for a path.
func at(path string, h Handler) func(*Port) { return func(p *Port) { p.Handle(path, MaxBody, h) } }
