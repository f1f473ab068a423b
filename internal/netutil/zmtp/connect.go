package zmtp

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"
)

var (
	// Sub receives what a publisher sends, from its subscription on.
	Sub = Type{name: "SUB", peers: []string{"PUB", "XPUB"}, buffer: 64 << 10}
	// Pub is the publisher's side of a connection to one subscriber. Unlike a PUB socket, it never drops messages: Send
	// blocks while the peer does not read.
	Pub = Type{name: "PUB", peers: []string{"SUB", "XSUB"}, buffer: 512}
	// Dealer sends requests to a Router, and may receive several responses to each.
	Dealer = Type{name: "DEALER", peers: []string{"ROUTER"}, buffer: 64 << 10}
)

// MaxTopic is the size in bytes of the largest message that subscribes to something.
const MaxTopic = 4097

// Link is one connection to another socket, whichever side has opened it.
//
// Concurrency: one goroutine calls Receive or Next. Any goroutine may call the other methods.
type Link struct {
	conn     io.ReadWriteCloser
	r        *bufio.Reader
	maxBytes int64
	unbind   func() bool // stops the ctx of Dial from closing the connection
	writing  sync.Mutex
}

// connectLimit limits the time that Dial takes to connect and to complete the handshake.
const connectLimit = 5 * time.Second

// Without keep-alives, an idle peer cannot be distinguished from a host that is down.
var dialer = net.Dialer{KeepAliveConfig: net.KeepAliveConfig{
	Enable: true, Idle: 15 * time.Second, Interval: 5 * time.Second, Count: 3}}

// Dial connects to a socket that listens, for messages of at most maxBytes. The connection ends with ctx.
func Dial(ctx context.Context, kind Type, address string, maxBytes int64) (*Link, error) {
	connecting, cancel := context.WithTimeout(ctx, connectLimit)
	defer cancel()
	conn, err := dialer.DialContext(connecting, "tcp", address)
	if err != nil {
		return nil, err
	}
	l, err := Connect(connecting, conn, kind, maxBytes)
	if err == nil {
		l.unbind = context.AfterFunc(ctx, func() { conn.Close() })
	}
	return l, err
}

// Connect performs the handshake on a new connection. It closes the connection if the handshake fails or ctx ends
// first.
func Connect(ctx context.Context, conn io.ReadWriteCloser, kind Type, maxBytes int64) (*Link, error) {
	l := &Link{
		conn:     conn,
		r:        bufio.NewReaderSize(conn, kind.buffer),
		maxBytes: maxBytes,
		unbind:   func() bool { return true },
	}
	ctx, cancel := context.WithTimeout(ctx, handshakeLimit)
	defer cancel()
	unbind := context.AfterFunc(ctx, func() { conn.Close() })
	_, err := handshake(conn, l.r, kind)
	if !unbind() {
		err = context.Cause(ctx)
	}
	if err != nil {
		conn.Close()
		return nil, fmt.Errorf("ZeroMQ handshake: %w", err)
	}
	return l, nil
}

// Close closes the connection, and unblocks all pending calls.
func (l *Link) Close() {
	l.unbind()
	l.conn.Close()
}

// Subscribe asks a publisher for the messages whose topic begins with a prefix.
func (l *Link) Subscribe(prefix string) error { return l.Send(append([]byte{1}, prefix...)) }

// Send sends a message. It waits until the peer takes it. The last part is not copied.
func (l *Link) Send(parts ...[]byte) error {
	head, last := encode(parts)
	return l.write(head, last)
}

func (l *Link) write(b ...[]byte) error {
	l.writing.Lock()
	defer l.writing.Unlock()
	_, err := (*net.Buffers)(&b).WriteTo(l.conn)
	return err
}

// frame returns the next frame other than a PING. It responds to the PINGs that precede it.
func (l *Link) frame(maxBytes int64) (frame, error) {
	for {
		f, err := readFrame(l.r, maxBytes)
		if err != nil || !f.command() {
			return f, err
		}
		pong := pongTo(f.body)
		if pong == nil {
			return f, nil
		}
		if err := l.write(pong); err != nil {
			return f, err
		}
	}
}

// Receive returns the parts of the next message.
func (l *Link) Receive() ([][]byte, error) {
	var parts [][]byte
	for size := int64(0); ; {
		f, err := l.frame(l.maxBytes - size)
		switch {
		case err != nil:
			return nil, err
		case f.command():
			continue
		case len(parts) == maxParts:
			return nil, errors.New("the message has too many parts")
		}
		parts = append(parts, f.body)
		size += int64(len(f.body))
		if !f.more() {
			return parts, nil
		}
	}
}

// Next returns the next topic prefix that the peer of a Pub subscribes to or unsubscribes from.
func (l *Link) Next() (topic string, subscribed bool, err error) {
	for {
		f, err := l.frame(l.maxBytes)
		switch {
		case err != nil:
			return "", false, err
		case f.more():
			return "", false, errors.New("a subscription has several parts")
		case f.command(): // In ZMTP 3.1, a subscription is a command.
			if topic, ok := bytes.CutPrefix(f.body, []byte("\x09SUBSCRIBE")); ok {
				return string(topic), true, nil
			}
			if topic, ok := bytes.CutPrefix(f.body, []byte("\x06CANCEL")); ok {
				return string(topic), false, nil
			}
		case len(f.body) > 0 && f.body[0] <= 1: // In ZMTP 3.0, it is a message: 1 subscribes, and 0 cancels.
			return string(f.body[1:]), f.body[0] == 1, nil
		}
	}
}
