package publish

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

const (
	// listenRetryInterval is the time between attempts to listen on a port that is in use.
	listenRetryInterval = 5 * time.Second
	// acceptBackoff is the delay after a failed Accept, which usually means that file descriptors ran out.
	acceptBackoff = 200 * time.Millisecond
	// maxConnectionsPerPod bounds the inbound connections on one pod's port.
	maxConnectionsPerPod = 64
	// closeGracePeriod is how long connections outlive their listener, so that routers receive the pod's removals.
	closeGracePeriod = 5 * time.Second
	// readyTimeout is how long a new connection waits for this replica to become ready. After that, the
	// replica publishes the state that it has.
	readyTimeout      = 5 * time.Second
	readyPollInterval = 20 * time.Millisecond
	// maxReplayRequestBytes bounds the size of a request on a replay socket.
	maxReplayRequestBytes = 1 << 10
	// endOfReplay is the sequence number -1, which ends the response to a replay request.
	endOfReplay = "\xff\xff\xff\xff\xff\xff\xff\xff"
)

// serveInbound serves a router that has connected to a pod's port.
func (p *Publisher) serveInbound(ctx context.Context, conn net.Conn, endpoints podEndpoints) {
	ctx, untrack := p.trackInbound(ctx)
	defer untrack()
	for deadline := time.Now().Add(readyTimeout); p.opts.Ready() != nil && time.Now().Before(deadline); {
		if !backoff.Sleep(ctx, readyPollInterval) {
			return
		}
	}
	p.mu.Lock()
	pod := p.pods[endpoints.pod]
	p.mu.Unlock()
	if pod == nil || pod.Events != endpoints.events {
		return // the pod map changed after the connection was accepted
	}
	start := time.Now()
	err := p.runSession(ctx, conn, &pod.Pod, "")
	p.opts.Logger.Debug("router disconnected", "pod", endpoints.pod,
		"connected_for", time.Since(start).Round(time.Second), "error", err)
}

// podEndpoints holds a pod's address and its ZeroMQ endpoints. replay is optional.
type podEndpoints struct{ pod, events, replay string }

// listeners manages the event and replay sockets of all pods.
//
// Concurrency: only the goroutine that runs Publisher.Serve calls reconcile, listenAll and close.
type listeners struct {
	serve    func(context.Context, net.Conn, podEndpoints)
	onListen func(pod string, events net.Addr, replayPort int)
	log      hclog.Logger

	sockets map[podEndpoints]*podSockets
	wg      panics.Group
	// errors is Health.ListenErrors. Any goroutine may load it.
	errors atomic.Pointer[map[string]string]
}

// podSockets holds the listening sockets of one pod. A socket is nil until it has been bound.
type podSockets struct {
	events      net.Listener
	replay      *zmtp.Socket
	errorLogged bool
}

// reconcile listens on the ports in the pod map and closes all others.
func (l *listeners) reconcile(ctx context.Context, m *podmap.Map) {
	desired := map[podEndpoints]*podSockets{}
	for _, server := range m.Servers {
		for _, pod := range server.Pods {
			if pod.Events != "" {
				desired[podEndpoints{pod.Address, pod.Events, pod.Replay}] = &podSockets{}
			}
		}
	}
	for endpoints, sockets := range l.sockets {
		if desired[endpoints] != nil {
			desired[endpoints] = sockets
		} else {
			sockets.close()
		}
	}
	l.sockets = desired
	l.listenAll(ctx)
}

// listenAll binds the sockets that are not bound yet. It logs each pod's first failure.
func (l *listeners) listenAll(ctx context.Context) {
	failures := map[string]string{}
	defer l.errors.Store(&failures)
	for endpoints, sockets := range l.sockets {
		if sockets.events != nil && (sockets.replay != nil || endpoints.replay == "") {
			continue
		}
		err := l.listen(ctx, endpoints, sockets)
		if err == nil {
			l.onListen(endpoints.pod, sockets.events.Addr(), sockets.replayPort())
			continue
		}
		failures[endpoints.pod] = err.Error()
		if !sockets.errorLogged {
			sockets.errorLogged = true
			l.log.Error("cannot listen on a pod's KV event port", "pod", endpoints.pod, "error", err,
				"hint", "change the pod's events or replay address in the pod map, "+
					"or stop the process that uses the port")
		}
	}
}

func (l *listeners) listen(ctx context.Context, endpoints podEndpoints, sockets *podSockets) error {
	if sockets.events == nil {
		address, err := hostPort(endpoints.events)
		if err != nil {
			return err
		}
		listener, err := (&net.ListenConfig{}).Listen(ctx, "tcp", address)
		if err != nil {
			return err
		}
		sockets.events = listener
		l.wg.Go(func() { l.acceptLoop(ctx, listener, endpoints) })
	}
	if sockets.replay == nil && endpoints.replay != "" {
		address, err := hostPort(endpoints.replay)
		if err != nil {
			return err
		}
		replay, err := zmtp.Listen(zmtp.Router, "tcp", address, maxReplayRequestBytes)
		if err != nil {
			return err
		}
		sockets.replay = replay
		l.wg.Go(func() { serveReplays(replay) })
	}
	return nil
}

// serveReplays responds to every replay request with an empty replay, until the socket is closed. A router
// sees a sequence gap only when it connects, and then the event stream delivers the full state.
func serveReplays(socket *zmtp.Socket) {
	for request := range socket.Messages() {
		_ = socket.Send(request.Peer, nil, []byte(endOfReplay), nil) // on failure, the router retries
	}
}

// acceptLoop serves connections until the listener is closed. Open connections end closeGracePeriod later,
// because the port may then belong to another pod.
func (l *listeners) acceptLoop(ctx context.Context, listener net.Listener, endpoints podEndpoints) {
	ctx, cancel := context.WithCancel(ctx)
	slots := make(chan struct{}, maxConnectionsPerPod)
	for {
		conn, err := listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			time.AfterFunc(closeGracePeriod, cancel)
			return
		}
		if err != nil {
			backoff.Sleep(ctx, acceptBackoff)
			continue
		}
		select {
		case slots <- struct{}{}:
		default:
			conn.Close()
			continue
		}
		l.wg.Go(func() {
			defer func() { <-slots }()
			defer conn.Close()
			l.serve(ctx, conn, endpoints)
		})
	}
}

// close closes all sockets and waits for their sessions to end.
func (l *listeners) close() {
	for _, sockets := range l.sockets {
		sockets.close()
	}
	l.sockets = nil
	l.wg.Stop()
}

func (s *podSockets) replayPort() int {
	if s.replay == nil {
		return 0
	}
	return s.replay.Port()
}

func (s *podSockets) close() {
	if s.events != nil {
		s.events.Close()
	}
	if s.replay != nil {
		s.replay.Close()
	}
}
