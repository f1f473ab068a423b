package e2e

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// slowEngine is a mock on libzmq that can copy and clear. As in LMCache, one loop executes its commands and sends its
// cache events, and it receives transfers meanwhile. The embedded worker only registers it and sends those events.
type slowEngine struct {
	*simworker.Worker
	transfer  time.Duration
	hasPlugin bool
	peers     map[string]*slowEngine // by P2P address
	closePort func()

	mu           sync.Mutex
	stalledUntil time.Time
	received     []lmcache.Key
}

// pluginContactTimeout is how long a source with the plugin waits for a new peer. An unmodified one waits forever.
const pluginContactTimeout = 15 * time.Second

// startSlowEngines starts an engine for each transfer time. In a mixed fleet, the first, the third and so on are
// unmodified. All others have the plugin.
func startSlowEngines(t *testing.T, at *Replica, transfers []time.Duration, isMixed bool) (engines []*slowEngine) {
	peers := map[string]*slowEngine{}
	var sockets []*zmq.Socket
	for i, transfer := range transfers {
		socket, port := bindREP(t)
		url, plugin := addr(port), int64(pluginwire.Current)
		if isMixed {
			plugin *= int64(i % 2)
		}
		worker := engine(t, at, simworker.Options{Instance: fmt.Sprint("engine-", i), Port: port, Deaf: true,
			PeerInitURL: &url, Plugin: plugin, HeartbeatInterval: 2 * time.Second})
		peers[url] = &slowEngine{Worker: worker, transfer: transfer, hasPlugin: plugin > 0, peers: peers}
		engines, sockets = append(engines, peers[url]), append(sockets, socket)
	}
	for i, e := range engines {
		ctx, cancel := context.WithCancel(t.Context())
		var loop sync.WaitGroup
		loop.Go(func() { e.serve(ctx, sockets[i]) })
		e.closePort = func() {
			cancel()
			loop.Wait()
			sockets[i].Close()
		}
		t.Cleanup(e.closePort)
	}
	return engines
}

// crash closes the engine's port, and ends its heartbeats once the cluster has had one.
func (e *slowEngine) crash(t *testing.T) {
	Eventually(t, readyTimeout, "a heartbeat", func() error {
		if e.Stats().Heartbeats == 0 {
			return errors.New("none has been answered")
		}
		return nil
	})
	e.StopHeartbeats()
	e.closePort()
}

// loseMachine is like crash, but the engine's port then drops all packets.
func (e *slowEngine) loseMachine(t *testing.T) {
	e.crash(t)
	testutil.BlackHole(t, e.Port())
}

func bindREP(t *testing.T) (_ *zmq.Socket, port int) {
	socket, err := zmq.NewSocket(zmq.REP)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { socket.Close() })
	var endpoint string
	err = errors.Join(socket.SetLinger(0), socket.SetRcvtimeo(50*time.Millisecond), socket.Bind("tcp://"+loopback+":*"))
	if err == nil {
		endpoint, err = socket.GetLastEndpoint()
	}
	if err == nil {
		_, err = fmt.Sscanf(endpoint, "tcp://"+loopback+":%d", &port)
	}
	if err != nil {
		t.Fatal(err)
	}
	return socket, port
}

func (e *slowEngine) serve(ctx context.Context, socket *zmq.Socket) {
	for reported := 0; e.awaitStall(ctx); {
		e.mu.Lock()
		unreported := slices.Clone(e.received[reported:])
		e.mu.Unlock()
		e.StoreKeys(simworker.LocalCPU, unreported)
		reported += len(unreported)

		request, err := socket.RecvBytes(0)
		if err == nil && e.awaitStall(ctx) {
			_, _ = socket.SendBytes(lmcache.Append(nil, e.execute(ctx, request)), 0) // The leader may be gone.
		}
	}
}

func (e *slowEngine) execute(ctx context.Context, request []byte) lmcache.Message {
	message, _ := lmcache.Decode(request)
	held := e.Holds(simworker.LocalCPU)
	switch m := message.(type) {
	case *lmcache.HealthWorkerMsg:
		return &lmcache.HealthWorkerRetMsg{}
	case *lmcache.ClearWorkerMsg:
		e.Evict(simworker.LocalCPU, held)
		return &lmcache.ClearWorkerRetMsg{NumTokens: int64(len(held)) * lmcache.DefaultChunkSize}
	case *lmcache.MoveWorkerMsg:
		first, _ := (*m.Tokens)[0].Int64()
		key, peer := e.Chunks(prompt(first))[0], e.peers[m.NewPosition[0]]
		if e.hasPlugin && peer.remainingStall() > pluginContactTimeout {
			backoff.Sleep(ctx, pluginContactTimeout)
			return &lmcache.ErrorMsg{Error: "the destination does not respond; nothing was transferred"}
		}
		if !slices.Contains(held, key) || !backoff.Sleep(ctx, e.transfer) || !peer.awaitStall(ctx) {
			return &lmcache.MoveWorkerRetMsg{}
		}
		peer.mu.Lock()
		defer peer.mu.Unlock()
		peer.received = append(peer.received, key)
		return &lmcache.MoveWorkerRetMsg{NumTokens: lmcache.DefaultChunkSize}
	}
	return &lmcache.ErrorMsg{Error: "unexpected request"}
}

func (e *slowEngine) stall(d time.Duration) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.stalledUntil = time.Now().Add(d)
}

func (e *slowEngine) remainingStall() time.Duration {
	e.mu.Lock()
	defer e.mu.Unlock()
	return time.Until(e.stalledUntil)
}

// awaitStall returns false if ctx ends first.
func (e *slowEngine) awaitStall(ctx context.Context) bool {
	remaining := e.remainingStall()
	return ctx.Err() == nil && (remaining <= 0 || backoff.Sleep(ctx, remaining))
}

func (e *slowEngine) hasReceived(tokens []int64) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.Contains(e.received, e.Chunks(tokens)[0])
}
