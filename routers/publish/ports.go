package publish

import (
	"context"
	"errors"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/pause"
	"github.com/kvctrl/kvctrl/internal/zmtp"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

// ports listens for routers that dial a port for each pod. Only Serve calls open, retry and close.
type ports struct {
	serve func(ctx context.Context, c net.Conn, l listening)
	bound func(pod string, events net.Addr, replay int)
	log   hclog.Logger

	mu      sync.Mutex
	all     map[listening]*port
	running sync.WaitGroup
}

// listening is what a pod's port is for.
type listening struct{ pod, endpoint, replay string }

// port is one of them, with its replay socket. The fields are nil while they cannot be bound.
type port struct {
	listener net.Listener
	replay   *zmtp.Socket
	said     bool // why it cannot be bound
}

// open listens on the ports that a map names, and no longer on others. Routers that are connected
// stay for a while, to hear that their pod is gone.
func (p *ports) open(ctx context.Context, m *podmap.Map) {
	wanted := map[listening]*port{}
	p.mu.Lock()
	for _, s := range m.Servers {
		for _, pod := range s.Pods {
			if pod.Events == "" {
				continue
			}
			l := listening{pod.Address, pod.Events, pod.Replay}
			if wanted[l] = p.all[l]; wanted[l] == nil {
				wanted[l] = &port{}
			}
		}
	}
	old := p.all
	p.all = wanted
	p.mu.Unlock()
	for l, port := range old {
		if wanted[l] == nil {
			port.close()
		}
	}
	p.retry(ctx)
}

// retry binds the ports that are not bound yet.
func (p *ports) retry(ctx context.Context) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for l, port := range p.all {
		if port.listener != nil && (port.replay != nil || l.replay == "") {
			continue
		}
		if err := p.bind(ctx, l, port); err == nil {
			p.bound(l.pod, port.listener.Addr(), port.replayPort())
		} else if !port.said {
			port.said = true
			p.log.Error("cannot listen on a pod's KV event port", "pod", l.pod, "error", err,
				"hint", "change the pod's events or replay address in the pod map, "+
					"or stop the process that uses the port")
		}
	}
}

func (p *ports) bind(ctx context.Context, l listening, port *port) error {
	if port.listener == nil {
		address, err := hostPort(l.endpoint)
		if err != nil {
			return err
		}
		if port.listener, err = (&net.ListenConfig{}).Listen(ctx, "tcp", address); err != nil {
			port.listener = nil
			return err
		}
		listener := port.listener
		p.running.Go(func() { p.accept(ctx, listener, l) })
	}
	if port.replay == nil && l.replay != "" {
		address, err := hostPort(l.replay)
		if err != nil {
			return err
		}
		if port.replay, err = zmtp.Listen(zmtp.Router, "tcp", address, maxRequest); err != nil {
			port.replay = nil
			return err
		}
		replay := port.replay
		p.running.Go(func() { answerReplays(replay) })
	}
	return nil
}

// maxRequest is more than a request for a replay has, in bytes.
const maxRequest = 1 << 10

// answerReplays says that there is nothing to repeat. A router asks when it misses numbers, which
// happens when it connects; and then it gets everything anyway. It ends with the socket.
func answerReplays(s *zmtp.Socket) {
	for m := range s.Messages() {
		// Whoever does not take the answer asks again.
		_ = s.Send(m.Peer, nil, []byte("\xff\xff\xff\xff\xff\xff\xff\xff"), nil)
	}
}

// accept ends with the listener, and the connections a little later: the port may be another pod's now.
func (p *ports) accept(ctx context.Context, from net.Listener, l listening) {
	ctx, cut := context.WithCancel(ctx)
	slots := make(chan struct{}, maxDialled)
	for {
		c, err := from.Accept()
		if err != nil {
			if errors.Is(err, net.ErrClosed) {
				time.AfterFunc(farewell, cut)
				return
			}
			pause.For(ctx, redial) // there are too many open files
			continue
		}
		select {
		case slots <- struct{}{}:
		default:
			c.Close()
			continue
		}
		p.running.Go(func() {
			defer func() { <-slots }()
			defer c.Close()
			p.serve(ctx, c, l)
		})
	}
}

// close closes all ports, and waits for the routers there, whose context has ended.
func (p *ports) close() {
	p.mu.Lock()
	for _, port := range p.all {
		port.close()
	}
	p.all = nil
	p.mu.Unlock()
	p.running.Wait()
}

func (p *port) replayPort() int {
	if p.replay == nil {
		return 0
	}
	return p.replay.Port()
}

func (p *port) close() {
	if p.listener != nil {
		p.listener.Close()
	}
	if p.replay != nil {
		p.replay.Close()
	}
}
