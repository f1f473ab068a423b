package peer

import (
	"context"
	"errors"
	"net/http"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/leaks"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// waitTimeout bounds every wait. It is generous so that the tests pass on a busy machine.
const waitTimeout = time.Minute

var errDisk = errors.New("no space left on device")

func testContext(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	t.Cleanup(cancel)
	return ctx
}

func waitFor(t testing.TB, what string, check func() error) {
	t.Helper()
	testutil.Eventually(t, waitTimeout, what, check)
}

// testPort is a peer port without a node.
type testPort struct {
	*Port
	cluster *Cluster
}

// startPort starts the port of a node, by default on loopback TCP. cluster is empty for a node that has not joined one.
// The setup functions run before the start.
func startPort(t testing.TB, c Config, id, cluster string, setup ...func(*Port)) testPort {
	t.Helper()
	p := testPort{listen(t, c), NewCluster(id, cluster, nil)}
	for _, f := range setup {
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
		if err := p.Shutdown(testContext(t)); err != nil {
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

// handleBelow is a setup function that registers an HTTP handler for a path prefix.
func handleBelow(path string, h http.HandlerFunc) func(*Port) {
	return func(p *Port) { p.HandleBelow(path, h) }
}

// handle is a setup function that registers a Handler for one path.
func handle(path string, h Handler) func(*Port) { return func(p *Port) { p.Handle(path, MaxBody, h) } }
