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

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/lmcache"
)

// slowEngine is a mock on libzmq that can copy and clear. As in LMCache, one loop executes its commands and sends its
// cache events, and it receives transfers meanwhile. The embedded worker only registers it and sends those events.
type slowEngine struct {
	*simworker.Worker
	transfer time.Duration
	peers    map[string]*slowEngine // by P2P address

	mu           sync.Mutex
	stalledUntil time.Time
	received     []lmcache.Key
}

// startSlowEngines starts an engine for each transfer time. The second, the fourth and so on have the plugin.
func startSlowEngines(t *testing.T, at *Replica, transfers []time.Duration) (engines []*slowEngine) {
	peers := map[string]*slowEngine{}
	var sockets []*zmq.Socket
	for i, transfer := range transfers {
		socket, port := bindREP(t)
		url := addr(port)
		peers[url] = &slowEngine{transfer: transfer, peers: peers, Worker: engine(t, at, simworker.Options{
			Instance: fmt.Sprint("engine-", i), Port: port, Deaf: true, PeerInitURL: &url, Plugin: int64(i % 2),
		})}
		engines, sockets = append(engines, peers[url]), append(sockets, socket)
	}
	var loops sync.WaitGroup
	t.Cleanup(loops.Wait)
	for i, e := range engines {
		loops.Go(func() { e.serve(t.Context(), sockets[i]) })
	}
	return engines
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

// awaitStall returns false if ctx ends first.
func (e *slowEngine) awaitStall(ctx context.Context) bool {
	e.mu.Lock()
	remaining := time.Until(e.stalledUntil)
	e.mu.Unlock()
	return ctx.Err() == nil && (remaining <= 0 || backoff.Sleep(ctx, remaining))
}

func (e *slowEngine) hasReceived(tokens []int64) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.Contains(e.received, e.Chunks(tokens)[0])
}
