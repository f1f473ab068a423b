package ingest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/internal/netutil/listenerr"
	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/internal/syncutil/inflight"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
	"github.com/kvctrl/kvctrl/registry"
)

// Server is the worker-facing side of a replica. Call New, Open, Serve and Close, each once and in this order. Close is
// also needed after a failed Open, or without Serve. Without Open, the Server only handles the requests that other
// replicas send to the leader. Stats, TakeLastSeen and PutBackLastSeen may be called at any time.
type Server struct {
	opts  Options
	stats *counters
	queue *batcher

	warnLimit    loglimit.Limiter                                        // rate-limits the warnings about each sender
	contacts     leaderrpc.Buffer[registry.WorkerRef, registry.LastSeen] // last-seen times not yet reported
	senders      senders
	peers        peerPorts
	probeWait    time.Duration // probeWaitTimeout, except in tests
	slots        syncSlots
	slotRequests chan struct{} // semaphore for the sync slot requests to the leader

	pullers []*puller
	routers []*router
	ports   Ports // fixed after Open
	ownIP   string

	served   atomic.Bool
	serving  inflight.Gate
	lifetime context.Context // ends with Close
	cancel   context.CancelFunc
}

// Ports are the ports that a Server is bound to. 0 means that there is no such socket.
type Ports struct {
	Pull      []int
	Reply     int
	Heartbeat int
}

// New creates a Server. It does not check o; Open does.
func New(o Options) *Server {
	o = o.withDefaults()
	s := &Server{opts: o, stats: newCounters(), probeWait: probeWaitTimeout,
		warnLimit:    loglimit.Limiter{Interval: senderWarningInterval, Max: maxSenders},
		slotRequests: make(chan struct{}, maxSlotRequests)}
	s.lifetime, s.cancel = context.WithCancel(context.Background())
	s.contacts.Merge = mergeContacts
	s.peers = peerPorts{opts: o, ports: make(map[peer]*peerPort)}
	s.slots = syncSlots{max: o.MaxSyncs, stats: s.stats,
		pendingSync: func(w registry.WorkerRef) (registry.Owed, bool) { return o.State.Registry().SyncWanted(w) },
		syncing:     func() int { return o.State.Registry().Totals().SyncingWorkers }}
	s.queue = newBatcher(o, s.stats)
	return s
}

// Open checks the options and binds the sockets. Errors name the address and its flag.
func (s *Server) Open() error {
	if err := s.opts.Validate(); err != nil {
		return err
	}
	s.ownIP = ownIP()
	for i, port := range s.opts.PullPorts {
		flag := `--monitor-ports "pull"`
		if i > 0 {
			flag = "--monitor-port"
		}
		sock, err := listen(zmtp.Pull, s.opts.Host, port, s.opts.MaxFrame, flag)
		if err != nil {
			return err
		}
		s.ports.Pull = append(s.ports.Pull, sock.Port())
		s.pullers = append(s.pullers, &puller{s: s, sock: sock, name: fmt.Sprintf("pull port %d", sock.Port())})
	}
	var err error
	o := s.opts
	s.ports.Reply, err = s.openRouter(o.ReplyPort, "reply", &s.stats.all.Reply, s.handleReplySocket)
	if err != nil {
		return err
	}
	s.ports.Heartbeat, err = s.openRouter(o.HeartbeatPort, "heartbeat", &s.stats.all.Heartbeat, s.handleHeartbeatSocket)
	return err
}

func (s *Server) openRouter(port int, name string, counts *SocketStats, handle handler) (int, error) {
	if port == 0 {
		return 0, nil
	}
	sock, err := listen(zmtp.Router, s.opts.Host, port, maxRequestBytes, fmt.Sprintf("--monitor-ports %q", name))
	if err != nil {
		return 0, err
	}
	r := s.newRouter(fmt.Sprintf("%s port %d", name, sock.Port()), counts, handle)
	r.sock = sock
	r.send = sock.Send
	s.routers = append(s.routers, r)
	return sock.Port(), nil
}

// Ports returns the ports that Open has bound.
func (s *Server) Ports() Ports { return s.ports }

// Serve handles workers until ctx ends or Close is called. Then it stops reading, proposes
// accepted records for up to DrainTimeout, sends the remaining answers and returns nil.
func (s *Server) Serve(ctx context.Context) error {
	errMisused := errors.New("ingest: Serve called twice, or after Close")
	wasServed := s.served.Swap(true)
	if wasServed {
		return errMisused
	}
	if !s.serving.Enter() {
		return errMisused
	}
	defer s.serving.Leave()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	defer context.AfterFunc(s.lifetime, stop)()

	if len(s.pullers) > 0 {
		s.opts.Logger.Info("listening for workers", "host", s.opts.Host, "pull", s.ports.Pull,
			"reply", s.ports.Reply, "heartbeat", s.ports.Heartbeat)
		defer s.opts.Logger.Info("stopped listening for workers")
		if s.ports.Heartbeat == 0 {
			s.opts.Logger.Warn(
				"no heartbeat port configured: workers will send no heartbeats, and full syncs cannot be requested")
		}
	}

	// After ctx has ended, accepted records are still committed, and pending requests still get responses.
	logCtx, stopLog := context.WithCancelCause(context.WithoutCancel(ctx))
	defer s.peers.probes.Wait()
	defer stopLog(nil)
	s.peers.serve(logCtx)
	var pulling, proposing, others sync.WaitGroup
	for _, p := range s.pullers {
		pulling.Go(func() {
			// Close the socket as soon as nobody reads it: what a worker sends from then on
			// waits at the worker, and is not lost in our socket.
			defer p.sock.Close()
			s.awaitClusterTime(ctx)
			p.run()
		})
	}
	for _, r := range s.routers {
		others.Go(func() {
			s.awaitCaughtUp(ctx)
			r.run(logCtx)
		})
	}
	others.Go(func() { s.runPeriodicTasks(ctx) })
	others.Go(func() { (&addressChecker{opts: s.opts}).run(ctx) })
	proposing.Go(func() { s.queue.run(logCtx) }) // ends when the queue is closed and empty, or with logCtx

	<-ctx.Done()
	giveUp := time.AfterFunc(s.opts.DrainTimeout, func() { stopLog(errClosed) })
	defer giveUp.Stop()
	for _, p := range s.pullers {
		p.sock.Stop()
	}
	pulling.Wait() // a puller blocked on the queue continues when there is room, or when the log is given up
	s.queue.close()
	proposing.Wait()
	// Stop the routers last, because no later process would receive their pending requests.
	for _, r := range s.routers {
		r.sock.Stop()
	}
	others.Wait()
	return nil
}

// catchUpTimeout limits how long workers' requests wait for the state to catch up. Together with LogPatience, it is
// shorter than the 30 s after which a worker abandons its registration.
const catchUpTimeout = 5 * time.Second

// awaitCaughtUp leaves requests in their sockets until the state has caught up after a restart. With a partial state, a
// peer lookup would find nothing, and a heartbeat would register a known worker again.
// It also waits for cluster time, within the same timeout.
func (s *Server) awaitCaughtUp(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	s.awaitClusterTime(ctx)
	if s.opts.CaughtUp == nil {
		return
	}
	select {
	case <-s.opts.CaughtUp:
	case <-ctx.Done():
	}
}

// hasCaughtUp reports whether the state has caught up after the start.
func (s *Server) hasCaughtUp() bool {
	select {
	case <-s.opts.CaughtUp:
		return true
	default:
		return s.opts.CaughtUp == nil
	}
}

// awaitClusterTime blocks until the replica has cluster time or ctx ends. A message that is read earlier would be
// stamped with the local wall clock, which may be wrong.
func (s *Server) awaitClusterTime(ctx context.Context) {
	clock := s.opts.Clock
	if clock.Synced() {
		return
	}
	select {
	case <-clock.WhenSynced():
	case <-ctx.Done():
	}
}

// Close ends Serve, waits for it and closes the sockets. Further calls do nothing.
func (s *Server) Close() error {
	s.serving.Close()
	s.cancel()
	s.serving.Wait(context.Background())
	s.queue.close()
	for _, p := range s.pullers {
		p.sock.Close()
	}
	for _, r := range s.routers {
		r.sock.Close()
	}
	return nil
}

// listen creates a socket that is bound to host and port. Of a name, package net prefers IPv4 addresses.
func listen(kind zmtp.Type, host string, port int, maxFrame int64, flag string) (*zmtp.Socket, error) {
	network := "tcp"
	host = strings.Trim(host, "[]")
	if anyHost(host) && host != "::" {
		network, host = "tcp4", "0.0.0.0"
	}
	address := net.JoinHostPort(host, strconv.Itoa(max(port, 0))) // AnyPort is -1
	sock, err := zmtp.Listen(kind, network, address, maxFrame)
	if err != nil {
		if listenerr.Foreign(err) {
			flag = "--host"
		}
		return nil, fmt.Errorf("%s: %w", flag,
			listenerr.Explain(err, "stop the process that uses the port, or choose another port"))
	}
	return sock, nil
}

// Leader gives access to the replica that leads; *cluster.Node implements it.
type Leader interface {
	// After an error from CallLeader, the leader may still have processed the request.
	leaderrpc.Leader
	// Term is the newest term that this replica knows of.
	Term() uint64
}

// onlyReplica implements Leader for a single-node cluster, in which this replica is always the leader.
type onlyReplica struct{}

func (onlyReplica) IsLeader() bool { return true }
func (onlyReplica) Term() uint64   { return 0 }
func (onlyReplica) CallLeader(context.Context, string, []byte) ([]byte, error) {
	return nil, cluster.ErrIsLeader
}

// maxPeerBody limits the body of a request to the leader; callers split what is larger.
const maxPeerBody = 64 << 10

// PeerHandler answers the requests that other replicas send to the leader, under
// "/ingest/".
func (s *Server) PeerHandler() http.Handler {
	mux := http.NewServeMux()
	leads := s.opts.Leader.IsLeader
	mux.Handle("POST "+pathLastSeen, leaderrpc.Handler(leads, maxPeerBody, s.handleContacts))
	mux.Handle("POST "+pathSyncSlot, leaderrpc.Handler(leads, maxPeerBody, s.handleSlotRequest))
	return mux
}
