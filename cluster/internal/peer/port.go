package peer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/raftnet"
	"github.com/kvctrl/kvctrl/internal/netutil/listenerr"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
)

const (
	// maxConns limits the inbound connections that are not known to come from the cluster. The oldest is closed,
	// because a real replica needs only one or two round trips to identify itself.
	maxConns = 256
	// maxMemberConns limits the inbound connections from cluster members; further ones are rejected. Each other replica
	// opens up to six connections for Raft, plus those of its two pools (client.go).
	maxMemberConns = 4*MaxForwardConns + 256
)

// Port is the single port for traffic between replicas. The first byte of a
// connection tells whether it is for raft or for requests. A connection is passed on only
// after both sides have identified themselves.
//
// The port listens from the beginning, because its address is part of the node's
// identity, but accepts connections only after Start. It is raft's stream layer.
//
// Concurrency: any goroutine, except for Handle and Start. Requests to other replicas begin after Start.
type Port struct {
	Config
	listener net.Listener
	addr     net.Addr             // the address that others dial
	tls      func() *certificates // nil for no TLS
	tlsError func() error         // of the latest reload by tls

	started chan struct{} // closed by Start, after hooks is set
	hooks   Hooks
	toRaft  queue
	toHTTP  queue

	lifetime context.Context // ends with Close, and ends all dials
	stop     context.CancelFunc
	wg       sync.WaitGroup // the accept loop, connections whose hello is not complete, and the server's loop

	routes   *http.ServeMux
	server   *http.Server
	calls    *http.Transport // requests of the node itself
	forwards *http.Transport // requests that may take as long as a worker does

	Rejected      atomic.Uint64 // accepted connections that were closed before they were used
	Full          atomic.Uint64 // subset of Rejected that exceeded maxMemberConns
	DialsRejected atomic.Uint64 // dials that the other side refused
	Requests      atomic.Uint64 // from other replicas

	logLimit loglimit.Limiter // rate-limits warnings, by kind

	mu    sync.Mutex
	conns map[*conn]struct{} // all inbound and outbound connections; none is added after Close
}

// Config holds the port's addresses and TLS settings.
type Config struct {
	Network   Network
	Listen    string
	Advertise string // "" for the address that the port is bound to
	TLS       TLS
	Log       hclog.Logger

	memberLimit int // replaces maxMemberConns in tests
}

// Hooks connect the port to the node that it belongs to.
type Hooks struct {
	Cluster *Cluster
	// Connected is called when a replica has connected. Lost is called when the remote side closes such a connection,
	// and must not block.
	Connected, Lost func(id string)
	// Address returns a member's current address, which may differ from its configured address.
	Address func(raft.Server) string
	// Guard is optional.
	Guard Guard
}

var _ raft.StreamLayer = (*Port)(nil)

// advertised is an advertised address. It may contain a host name, which is then resolved
// again for each dial.
type advertised string

func (advertised) Network() string  { return "tcp" }
func (a advertised) String() string { return string(a) }

// Listen opens the port.
func Listen(ctx context.Context, c Config) (*Port, error) {
	c.Log = c.Log.Named("peer")
	c.memberLimit = cmp.Or(c.memberLimit, maxMemberConns)
	p := &Port{
		Config: c, started: make(chan struct{}), conns: map[*conn]struct{}{},
		logLimit: loglimit.Limiter{Interval: time.Minute, Max: 64},
	}
	err := p.loadTLS(c.TLS, c.Log)
	if err != nil {
		return nil, err
	}
	p.listener, err = c.Network.Listen(ctx, c.Listen)
	if err != nil {
		return nil, fmt.Errorf("--peer-addr: %w",
			listenerr.Explain(err, "choose another port, or stop the process that uses this one"))
	}
	p.addr = p.listener.Addr()
	if c.Advertise != "" {
		p.addr = advertised(c.Advertise)
	}
	p.lifetime, p.stop = context.WithCancel(context.Background())
	p.toRaft = queue{make(chan net.Conn), p}
	p.toHTTP = queue{make(chan net.Conn), p}
	p.calls = p.newPool(maxCallConns, idleTimeout/2)
	// net/http also pools connections that it dialed but never used, which the server closes after helloTimeout. A call
	// on such a connection is retried, but a forwarded command would have an unknown outcome.
	p.forwards = p.newPool(MaxForwardConns, helloTimeout/2)
	p.routes, p.server = p.newServer()
	if !c.TLS.Set() {
		p.warnIfUnprotected()
	}
	return p, nil
}

// warnIfUnprotected logs a warning if the port has no TLS and is reachable from other machines.
func (p *Port) warnIfUnprotected() {
	at := p.listener.Addr().String()
	host, _, err := net.SplitHostPort(at)
	if ip := net.ParseIP(host); err == nil && ip != nil && !ip.IsLoopback() {
		p.Log.Warn("peer port is not authenticated", "address", at,
			"hint", "keep the port on a private network, or set --peer-tls-cert, --peer-tls-key and --peer-tls-ca")
	}
}

// Start begins to accept connections.
func (p *Port) Start(h Hooks) {
	if h.Guard == nil {
		h.Guard = noGuard{}
	}
	p.hooks = h
	close(p.started)
	p.wg.Go(p.accept)
	p.wg.Go(func() { _ = p.server.Serve(p.toHTTP) }) // ends with the port
}

func (p *Port) self() Identity {
	return Identity{NodeID: p.hooks.Cluster.node, PeerAddr: p.addr.String(), ClusterID: p.hooks.Cluster.ID()}
}

// warn logs a warning of this kind, at most once a minute.
func (p *Port) warn(kind, msg string, pairs ...any) { p.logLimit.Log(p.Log.Warn, kind, msg, pairs...) }

// accept runs until the listener closes. Owner: Port; Close waits for it.
func (p *Port) accept() {
	retry := backoff.Exponential{Initial: 5 * time.Millisecond, Max: time.Second}
	for {
		raw, err := p.listener.Accept()
		if err != nil {
			if errors.Is(err, net.ErrClosed) || p.lifetime.Err() != nil {
				return
			}
			// Most likely there are no file descriptors left; some may become free soon.
			p.warn("accept", "cannot accept a peer connection", "error", err)
			backoff.Sleep(p.lifetime, retry.Next())
			continue
		}
		retry.Reset()
		c, err := p.track(raw)
		if err != nil { // closing
			continue
		}
		if n, oldest := p.setKind(c, unverified); n > maxConns {
			oldest.abort()
			p.warn("unverified", "too many peer connections from outside the cluster; closed the oldest",
				"peer", oldest.RemoteAddr().String(), "limit", maxConns,
				"hint", "check whether something other than a replica connects to the peer port")
		}
		p.wg.Go(func() { p.receive(c) })
	}
}

// Accept returns the next connection for raft.
func (p *Port) Accept() (net.Conn, error) { return p.toRaft.Accept() }

// Dial opens a raft connection to another replica.
func (p *Port) Dial(addr raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(p.lifetime, timeout)
	defer cancel()
	select {
	case <-p.started:
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
	if err := p.hooks.Guard.Withheld(); err != nil {
		return nil, err
	}
	to := raftnet.MemberAt(addr)
	return p.dial(ctx, streamRaft, Target{string(to.ID), p.hooks.Address(to)})
}

// HasExited reports whether a replica's process has certainly exited: its machine refuses connections, and the process
// has closed all of its connections to this port. Both are required, because a firewall can refuse connections to a
// live process.
func (p *Port) HasExited(ctx context.Context, replica Target) bool {
	for {
		c, err := p.Network.Dial(ctx, replica.Addr)
		switch {
		case err == nil:
			_ = c.SetReadDeadline(time.Now().Add(exitWait))
			_, err = c.Read(make([]byte, 1))
			c.Close()
			if err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
				return false
			}
		case !errors.Is(err, syscall.ECONNREFUSED):
			return false
		case !p.HasConnectionFrom(replica.ID):
			return true
		}
		if !backoff.Sleep(ctx, exitWait/5) { // The process is still exiting, or a proxy accepts connections for it.
			return false
		}
	}
}

// HasConnectionFrom reports whether the replica with the given ID has an open connection to this port.
func (p *Port) HasConnectionFrom(id string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.conns {
		if c.kind == member && c.from.NodeID == id {
			return true
		}
	}
	return false
}

// exitWait is long enough for an exiting process to close its connections and its listener.
const exitWait = 50 * time.Millisecond

// Addr returns the address that other replicas dial.
func (p *Port) Addr() net.Addr { return p.addr }

// Close stops listening, closes every connection and waits for the port's
// goroutines. It may be called more than once.
func (p *Port) Close() error {
	p.mu.Lock()
	first := p.lifetime.Err() == nil
	p.stop()
	conns := slices.Collect(maps.Keys(p.conns))
	p.mu.Unlock()
	var err error
	if first {
		err = p.listener.Close()
	}
	for _, c := range conns {
		c.abort()
	}
	p.wg.Wait()
	return err
}

// track registers a new connection, which it closes if the port has been closed.
func (p *Port) track(raw net.Conn) (*conn, error) {
	c := &conn{Conn: raw, raw: raw, port: p, began: time.Now()}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.lifetime.Err() != nil {
		raw.Close()
		return nil, net.ErrClosed
	}
	p.conns[c] = struct{}{}
	return c, nil
}

// setKind assigns a connection to a kind. It returns the number of connections of that kind, and the oldest of them.
func (p *Port) setKind(c *conn, kind connKind) (n int, oldest *conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	c.kind = kind
	for c := range p.conns {
		if c.kind != kind {
			continue
		}
		n++
		if oldest == nil || c.began.Before(oldest.began) {
			oldest = c
		}
	}
	return n, oldest
}
