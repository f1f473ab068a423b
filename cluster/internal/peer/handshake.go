package peer

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"time"
)

// The first byte of a connection to the peer port says what it carries.
const (
	streamRaft byte = 'R'
	streamHTTP byte = 'H'
)

// helloTimeout limits everything that precedes the use of a connection: TLS, first
// byte, hello and response.
const helloTimeout = 5 * time.Second

var errDialTimeout = fmt.Errorf("no response within %v: %w", helloTimeout, context.DeadlineExceeded)

// receive passes an accepted connection to its consumer. It ends within helloTimeout,
// when the consumer accepts the connection, or at Close.
func (p *Port) receive(c *conn) {
	kind, err := p.acceptHandshake(c)
	if err != nil {
		p.Rejected.Add(1)
		if refused, ok := errors.AsType[*Rejection](err); ok {
			p.warn("refused "+refused.Code, "peer connection rejected",
				"peer", c.RemoteAddr().String(), "reason", refused.Reason)
		} else if !errors.Is(err, io.EOF) { // a port scan or a health check sends nothing
			p.warn("hello", "peer connection failed before the handshake",
				"peer", c.RemoteAddr().String(), "error", err,
				"hint", "check whether something other than a replica connects to the peer port")
		}
		c.abort()
		return
	}
	to := p.toRaft
	if kind == streamHTTP {
		to = p.toHTTP
		c.writeLimit = writeTimeout
	}
	if !to.deliver(c) {
		c.abort()
	}
}

// acceptHandshake reads the dialer's hello and sends the response. It returns the stream kind.
func (p *Port) acceptHandshake(c *conn) (kind byte, err error) {
	if err := c.SetDeadline(time.Now().Add(helloTimeout)); err != nil {
		return 0, err
	}
	if p.tls != nil {
		if err := c.secure(p.lifetime, tls.Server(c.raw, p.tls().config(""))); err != nil {
			return 0, fmt.Errorf("TLS: %w", err)
		}
	}
	var first [1]byte
	if _, err := io.ReadFull(c, first[:]); err != nil {
		return 0, err
	}
	kind = first[0]
	if kind != streamRaft && kind != streamHTTP {
		return 0, fmt.Errorf("unknown first byte %#02x", kind)
	}
	frame, err := readHelloFrame(c)
	if err != nil && !errors.Is(err, errHelloSize) {
		return 0, err
	}
	refused := refuse(malformed, "%v", err)
	if err == nil {
		refused = p.admit(c, kind, frame)
	}
	self := p.self()
	answer := helloResponse{NodeID: self.NodeID, ClusterID: self.ClusterID, Run: p.hooks.Guard.Process().Run}
	if refused != nil {
		answer.Code, answer.Reason = refused.Code, refused.Reason
		refused.helloResponse = answer
	}
	if _, err := c.Write(answer.frame()); err != nil {
		return 0, err
	}
	if refused != nil {
		return 0, refused
	}
	return kind, c.SetDeadline(time.Time{})
}

// admit validates a dialer's hello. It returns nil if the connection is accepted.
func (p *Port) admit(c *conn, kind byte, frame []byte) *Rejection {
	h, refused := parseHello(frame)
	if refused != nil {
		return refused
	}
	if refused := p.hooks.Cluster.check(kind, h); refused != nil {
		return refused
	}
	claim := Claim{h.Identity, h.Process}
	if kind == streamRaft { // Requests are checked one by one.
		if err := p.hooks.Guard.Admit(p.lifetime, claim); err != nil {
			return refuse(notMember, "%v", err)
		}
	}
	c.from = claim
	if h.ClusterID != "" {
		if n, _ := p.setKind(c, member); n > p.memberLimit {
			p.setKind(c, unverified) // A rejected connection must not use up a member's slot.
			p.Full.Add(1)
			return refuse(tooMany, "too many connections are open, the limit is %d", p.memberLimit)
		}
	}
	p.hooks.Connected(h.NodeID)
	return nil
}

// dial opens a connection of this kind to a replica. If it returns an error, nothing from the
// caller was sent.
func (p *Port) dial(ctx context.Context, kind byte, to Target) (net.Conn, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, helloTimeout, errDialTimeout)
	defer cancel()
	defer context.AfterFunc(p.lifetime, cancel)()
	raw, err := p.Network.Dial(ctx, to.Addr)
	if err != nil {
		return nil, err
	}
	c, err := p.track(raw)
	if err != nil {
		return nil, err
	}
	// When ctx ends, by its deadline or otherwise, the connection is closed.
	unhook := context.AfterFunc(ctx, c.abort)
	err = p.dialHandshake(ctx, c, kind, to)
	if !unhook() && err == nil {
		err = ctx.Err()
	}
	if err != nil {
		c.abort()
		if ctx.Err() != nil {
			err = context.Cause(ctx)
		}
		return nil, err
	}
	if kind == streamHTTP {
		c.writeLimit = writeTimeout
	}
	return c, nil
}

// dialHandshake sends the hello and reads the acceptor's response.
func (p *Port) dialHandshake(ctx context.Context, c *conn, kind byte, to Target) error {
	if p.tls != nil {
		if err := c.secure(ctx, tls.Client(c.raw, p.tls().config(to.Addr))); err != nil {
			p.warn("tls "+to.Addr, "TLS handshake with another replica failed", "peer", to.Addr, "error", err)
			return fmt.Errorf("TLS: %w", err)
		}
	}
	h := hello{Identity: p.self(), Wanted: to.ID, Process: p.hooks.Guard.Process()}
	if _, err := c.Write(append([]byte{kind}, h.frame()...)); err != nil {
		return err
	}
	frame, err := readHelloFrame(c)
	if err != nil {
		return fmt.Errorf("no response to the handshake: %w", err)
	}
	w, err := parseHelloResponse(frame)
	if err != nil {
		return err
	}
	if w.Code != "" {
		p.DialsRejected.Add(1)
		p.warn(to.Addr+w.Code, "connection rejected by another replica", "peer", to.Addr, "reason", w.Reason)
		return &Rejection{w}
	}
	return nil
}
