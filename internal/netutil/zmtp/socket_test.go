package zmtp

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/testutil/leaks"
)

func TestMain(m *testing.M) { leaks.Main(m) }

const (
	testTimeout  = time.Minute
	testMaxFrame = 1 << 20
)

var defaultPulse = pulse{interval: interval, timeToLive: timeToLive}

// opening returns the bytes with which a peer of the given type begins a connection.
func opening(socketType string) []byte { return append(greeting(), ready(socketType)...) }

// shortFrame returns the frame of a message with one part, of at most 255 bytes.
func shortFrame(body ...byte) []byte { return append([]byte{0, byte(len(body))}, body...) }

// longHeader returns the header of a frame whose size takes eight bytes.
func longHeader(flags byte, size uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte{flagLong | flags}, size)
}

func startSocket(t *testing.T, kind Type, p pulse) *Socket {
	t.Helper()
	l, err := listen(kind, "tcp4", "127.0.0.1:0", testMaxFrame, p)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(l.Close)
	return l
}

// startPush returns a libzmq PUSH socket, like that of a worker.
func startPush(t *testing.T, port int) *zmq.Socket { return startPeer(t, zmq.PUSH, port) }

func startPeer(t *testing.T, kind zmq.Type, port int) *zmq.Socket {
	t.Helper()
	zctx, err := zmq.NewContext()
	if err != nil {
		t.Fatal(err)
	}
	s, err := zctx.NewSocket(kind)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := errors.Join(s.Close(), zctx.Term()); err != nil {
			t.Error(err)
		}
	})
	if err := errors.Join(s.SetLinger(0), s.SetSndtimeo(500*time.Millisecond), s.SetRcvtimeo(testTimeout),
		s.Connect("tcp://127.0.0.1:"+strconv.Itoa(port))); err != nil {
		t.Fatal(err)
	}
	return s
}

func receive(t *testing.T, p *Socket) Message {
	t.Helper()
	select {
	case m := <-p.Messages():
		return m
	case <-time.After(testTimeout):
		t.Fatalf("no message within %s", testTimeout)
		return Message{}
	}
}

// fill sends numbered messages until no more are accepted, and returns how many were.
func fill(t *testing.T, s *zmq.Socket) int {
	t.Helper()
	padding := make([]byte, 10_000)
	for n := 0; ; n++ {
		if _, err := s.SendMessage(strconv.Itoa(n), padding); err != nil {
			return n
		}
	}
}

// TestPull_Sizes sends a multipart message with short and long frames, around the buffer size and the frame limit.
func TestPull_Sizes(t *testing.T) {
	t.Parallel()
	p := startSocket(t, Pull, defaultPulse)
	s := startPush(t, p.Port())
	sizes := []int{0, 1, 255, 256, Pull.buffer, Pull.buffer + 1, testMaxFrame - 1, testMaxFrame}
	var parts [][]byte
	for i, size := range sizes {
		part := make([]byte, size)
		for k := range part {
			part[k] = byte(i + k)
		}
		parts = append(parts, part)
	}
	if _, err := s.SendMessage(parts); err != nil {
		t.Fatal(err)
	}
	for i, want := range parts {
		if m := receive(t, p); string(m.Parts[0]) != string(want) || m.From != "127.0.0.1" {
			t.Errorf("part %d: %d bytes from %s, want the %d that were sent", i, len(m.Parts[0]), m.From, len(want))
		}
	}
}

// TestPull_BackPressure checks that a sender loses neither messages nor its connection while the receiver does not
// consume them.
func TestPull_BackPressure(t *testing.T) {
	t.Parallel()
	pings := pulse{interval: 20 * time.Millisecond, timeToLive: testTimeout}
	p := startSocket(t, Pull, pings)
	s := startPush(t, p.Port())
	sent := fill(t, s)
	<-time.After((maxSilence + 20) * pings.interval) // longer than a peer may stay silent
	for n := range sent {
		if m := receive(t, p); string(m.Parts[0]) != strconv.Itoa(n) {
			t.Fatalf("message %d of %d: got %q, want its number", n, sent, m.Parts[0])
		}
		receive(t, p) // the padding
	}
}

// TestPull_SenderDiesUnderBackPressure checks that the socket survives senders that reset their connections while
// their messages wait. That crashes a process that uses libzmq's heartbeats.
func TestPull_SenderDiesUnderBackPressure(t *testing.T) {
	t.Parallel()
	p := startSocket(t, Pull, pulse{interval: 5 * time.Millisecond, timeToLive: testTimeout})
	for range 3 {
		c, err := net.Dial("tcp4", p.listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		message := shortFrame(make([]byte, 200)...)
		stream := opening("PUSH")
		for range 100 {
			stream = append(stream, message...)
		}
		if _, err := c.Write(stream); err != nil {
			t.Fatal(err)
		}
		receive(t, p) // The other messages stay queued.
		if err := errors.Join(c.(*net.TCPConn).SetLinger(0), c.Close()); err != nil {
			t.Fatal(err)
		}
	}
	s := startPush(t, p.Port())
	if _, err := s.Send("alive", 0); err != nil {
		t.Fatal(err)
	}
	for string(receive(t, p).Parts[0]) != "alive" {
	}
}

// TestPull_Frozen checks that libzmq reconnects when its replica stops responding, even if the load balancer keeps the
// connection open.
func TestPull_Frozen(t *testing.T) {
	t.Parallel()
	pings := pulse{interval: 50 * time.Millisecond, timeToLive: 500 * time.Millisecond}
	first, second := startSocket(t, Pull, pings), startSocket(t, Pull, pings)
	lb := startBalancer(t, first.Port())
	s := startPush(t, lb.port())
	if _, err := s.Send("1", 0); err != nil {
		t.Fatal(err)
	}
	if m := receive(t, first); string(m.Parts[0]) != "1" {
		t.Fatalf("got %q, want 1", m.Parts[0])
	}
	awaitPing(t, lb, greetingSize+len(ready("PULL")))
	lb.freeze(second.Port())
	awaitReconnect(t, s, second)
}

// TestPull_Thawed checks that no message is lost or reordered if a sender gives up on a frozen replica, and then
// reconnects to it. The replica sends no regular PINGs, and the test consumes nothing until the end.
func TestPull_Thawed(t *testing.T) {
	t.Parallel()
	pings := pulse{interval: time.Hour, timeToLive: 300 * time.Millisecond}
	p := startSocket(t, Pull, pings)
	s := startPush(t, p.Port())
	const messages = 200
	for n := range messages {
		if _, err := s.Send(strconv.Itoa(n), 0); err != nil {
			t.Fatal(err)
		}
		<-time.After(5 * time.Millisecond) // The loop spans several times to live.
	}
	for n := range messages {
		if m := receive(t, p); string(m.Parts[0]) != strconv.Itoa(n) {
			t.Fatalf("message %d: got %q, want its number", n, m.Parts[0])
		}
	}
}

// TestRouter_Frozen is like TestPull_Frozen, but the replica freezes just after a response. A response cancels the
// time to live of the previous PING, so another PING has to follow it. No regular PING is due during the test.
func TestRouter_Frozen(t *testing.T) {
	t.Parallel()
	pings := pulse{interval: time.Hour, timeToLive: 2 * time.Second}
	first, second := startSocket(t, Router, pings), startSocket(t, Router, pings)
	lb := startBalancer(t, first.Port())
	s := startPeer(t, zmq.DEALER, lb.port())
	if _, err := s.Send("question", 0); err != nil {
		t.Fatal(err)
	}
	if err := first.Send(receive(t, first).Peer, []byte("answer")); err != nil {
		t.Fatal(err)
	}
	if got, err := s.Recv(0); err != nil || got != "answer" {
		t.Fatalf("got %q, %v, want the answer", got, err)
	}
	awaitPing(t, lb, greetingSize+len(ready("ROUTER"))+len(pings.ping())+len("\x00\x06answer"))
	lb.freeze(second.Port())
	awaitReconnect(t, s, second)
}

// awaitPing waits until the load balancer has forwarded the given number of bytes and then a PING. A test freezes it
// only afterward, because the kernel would still deliver what a frozen process has sent.
func awaitPing(t *testing.T, lb *balancer, after int) {
	t.Helper()
	pinged := int64(after + len(pulse{}.ping()))
	for deadline := time.Now().Add(testTimeout); lb.returned.Load() < pinged; {
		if time.Now().After(deadline) {
			t.Fatalf("no PING within %s", testTimeout)
		}
		<-time.After(time.Millisecond)
	}
}

// awaitReconnect sends messages until one arrives at the given socket. Those that are in flight on the old connection
// are lost.
func awaitReconnect(t *testing.T, s *zmq.Socket, to *Socket) {
	t.Helper()
	for n := 2; ; n++ {
		if _, err := s.Send(strconv.Itoa(n), 0); err != nil {
			t.Fatal(err)
		}
		select {
		case <-to.Messages():
			return
		case <-time.After(20 * time.Millisecond):
			if time.Duration(n)*20*time.Millisecond > testTimeout {
				t.Fatalf("the sender is still connected after %s", testTimeout)
			}
		}
	}
}

// balancer forwards connections like a Kubernetes Service, which keeps them open even if their backend is frozen.
type balancer struct {
	t        *testing.T
	l        net.Listener
	target   atomic.Int64
	returned atomic.Int64                  // the bytes that were forwarded to clients
	frozen   atomic.Pointer[chan struct{}] // closed to freeze the connections to the current target
	wg       sync.WaitGroup
}

func startBalancer(t *testing.T, port int) *balancer {
	t.Helper()
	l, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	lb := &balancer{t: t, l: l}
	lb.setTarget(port)
	lb.wg.Go(func() {
		for {
			in, err := l.Accept()
			if err != nil {
				return
			}
			lb.wg.Go(func() { lb.serveConn(in, *lb.frozen.Load()) })
		}
	})
	t.Cleanup(func() {
		l.Close()
		lb.wg.Wait()
	})
	return lb
}

func (lb *balancer) port() int { return lb.l.Addr().(*net.TCPAddr).Port }

func (lb *balancer) setTarget(port int) {
	lb.target.Store(int64(port))
	frozen := make(chan struct{})
	lb.frozen.Store(&frozen)
}

// freeze stops all traffic of existing connections, and sends new ones to another port.
func (lb *balancer) freeze(port int) {
	old := *lb.frozen.Load()
	lb.setTarget(port)
	close(old)
}

func (lb *balancer) serveConn(in net.Conn, frozen <-chan struct{}) {
	defer in.Close()
	out, err := net.Dial("tcp4", fmt.Sprintf("127.0.0.1:%d", lb.target.Load()))
	if err != nil {
		lb.t.Error(err)
		return
	}
	defer out.Close()
	var directions sync.WaitGroup
	forward := func(to, from net.Conn, passed *atomic.Int64) {
		b := make([]byte, 4096)
		for {
			n, err := from.Read(b)
			select {
			case <-frozen:
				if err != nil {
					out.Close() // The client's connection stays open, so it has to detect the failure itself.
					return
				}
				continue
			default:
			}
			if err == nil {
				_, err = to.Write(b[:n])
				passed.Add(int64(n))
			}
			if err != nil {
				in.Close()
				out.Close()
				return
			}
		}
	}
	directions.Go(func() { forward(out, in, new(atomic.Int64)) })
	directions.Go(func() { forward(in, out, &lb.returned) })
	directions.Wait()
}

// TestPull_Stop checks that Stop still delivers the messages that have arrived, and releases the port.
func TestPull_Stop(t *testing.T) {
	t.Parallel()
	p := startSocket(t, Pull, defaultPulse)
	stream := opening("PUSH")
	for n := range byte(100) {
		stream = append(stream, shortFrame(n)...)
	}
	c, err := net.Dial("tcp4", p.listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.Write(stream); err != nil {
		t.Fatal(err)
	}
	receive(t, p)
	p.Stop()
	n := 1
	for range p.Messages() {
		n++
	}
	if n != 100 {
		t.Errorf("got %d messages, want 100", n)
	}
	l, err := net.Listen("tcp4", p.listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	l.Close()
}

// TestRouter_Answers sends requests as workers do: one at a time from a REQ socket, and many at once from a DEALER.
func TestRouter_Answers(t *testing.T) {
	t.Parallel()
	r := startSocket(t, Router, defaultPulse)
	var serving sync.WaitGroup
	serving.Go(func() {
		for m := range r.Messages() {
			if len(m.Parts) != 2 || len(m.Parts[0]) != 0 {
				t.Errorf("got %q, want an empty delimiter and a body", m.Parts)
			}
			if err := r.Send(m.Peer, nil, m.Parts[len(m.Parts)-1]); err != nil {
				t.Error(err)
			}
		}
	})
	t.Cleanup(func() {
		r.Close()
		serving.Wait()
	})
	req, dealer := startPeer(t, zmq.REQ, r.Port()), startPeer(t, zmq.DEALER, r.Port())
	for _, size := range []int{0, 1, 255, 256, 1 << 19} {
		question := make([]byte, size)
		if _, err := req.SendBytes(question, 0); err != nil {
			t.Fatal(err)
		}
		if answer, err := req.RecvBytes(0); err != nil || len(answer) != size {
			t.Errorf("got an answer of %d bytes, want %d; error %v", len(answer), size, err)
		}
	}
	const questions = 500
	for n := range questions {
		if _, err := dealer.SendMessage("", strconv.Itoa(n)); err != nil {
			t.Fatal(err)
		}
	}
	for n := range questions {
		if answer, err := dealer.RecvMessage(0); err != nil || len(answer) != 2 || answer[1] != strconv.Itoa(n) {
			t.Fatalf("answer %d: got %q, %v, want its number", n, answer, err)
		}
	}
}

// TestRouter_LastAnswers checks that Close flushes the queued responses, and that a peer that is gone or does not
// read only makes Send fail.
func TestRouter_LastAnswers(t *testing.T) {
	t.Parallel()
	r := startSocket(t, Router, defaultPulse)
	notReading, err := net.Dial("tcp4", r.listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer notReading.Close()
	if _, err := notReading.Write(append(opening("DEALER"), shortFrame('x')...)); err != nil {
		t.Fatal(err)
	}
	m := receive(t, r)
	answer := make([]byte, 100_000)
	for n := 0; ; n++ {
		if err = r.Send(m.Peer, answer); err != nil {
			break
		}
		if n > 100*maxUnsent {
			t.Fatal("Send never fails for a peer that does not read")
		}
	}
	if !errors.Is(err, ErrUnread) {
		t.Errorf("a peer that does not read: got %v, want ErrUnread", err)
	}
	if err := r.Send("nobody", answer); !errors.Is(err, ErrGone) {
		t.Errorf("a peer that is gone: got %v, want ErrGone", err)
	}

	dealer := startPeer(t, zmq.DEALER, r.Port())
	if _, err := dealer.Send("question", 0); err != nil {
		t.Fatal(err)
	}
	if err := r.Send(receive(t, r).Peer, []byte("answer")); err != nil {
		t.Fatal(err)
	}
	r.Close()
	if got, err := dealer.Recv(0); err != nil || got != "answer" {
		t.Errorf("got %q, %v, want the answer", got, err)
	}
}

// TestRouter_Stop checks that a request that arrived before Stop can still be answered.
func TestRouter_Stop(t *testing.T) {
	t.Parallel()
	r := startSocket(t, Router, defaultPulse)
	dealer := startPeer(t, zmq.DEALER, r.Port())
	for range 2 {
		if _, err := dealer.Send("question", 0); err != nil {
			t.Fatal(err)
		}
	}
	m := receive(t, r)
	for deadline := time.Now().Add(testTimeout); len(r.Messages()) == 0 && time.Now().Before(deadline); {
		<-time.After(time.Millisecond)
	}
	r.Stop()
	n := 1
	for range r.Messages() {
		n++
	}
	if n != 2 {
		t.Errorf("got %d requests, want 2", n)
	}
	if err := r.Send(m.Peer, []byte("answer")); err != nil {
		t.Fatal(err)
	}
	if got, err := dealer.Recv(0); err != nil || got != "answer" {
		t.Errorf("got %q, %v, want the answer", got, err)
	}
}

// TestRouter_StopDuringHandshake checks that a client that never completes its handshake does not delay Stop.
func TestRouter_StopDuringHandshake(t *testing.T) {
	t.Parallel()
	r := startSocket(t, Router, defaultPulse)
	silent, err := net.Dial("tcp4", r.listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	if _, err := io.ReadFull(silent, make([]byte, greetingSize)); err != nil { // The handshake has begun.
		t.Fatal(err)
	}
	r.Stop()
	select {
	case _, open := <-r.Messages():
		if open {
			t.Error("got a message, want the channel to be closed")
		}
	case <-time.After(handshakeLimit / 2):
		t.Error("Stop waits for the handshake")
	}
}

// slowToEnd is a closed connection on which a write takes a second to fail.
type slowToEnd struct {
	net.Conn
	written bool
}

func (c *slowToEnd) Write([]byte) (int, error) {
	time.Sleep(time.Second)
	c.written = true
	return 0, net.ErrClosed
}
func (c *slowToEnd) SetWriteDeadline(time.Time) error { return net.ErrClosed }
func (c *slowToEnd) Close() error                     { return nil }

// TestConn_FinishWaits checks that finish waits for the writing goroutine, even if the connection is already closed.
func TestConn_FinishWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		closed := &slowToEnd{}
		c := &conn{Conn: closed}
		if err := c.send([]byte("x")); err != nil {
			t.Fatal(err)
		}
		synctest.Wait() // for the write
		c.finish()
		if !closed.written {
			t.Error("finish returned before the write did")
		}
	})
}

// TestPull_Strangers checks that a client that is not a valid PUSH socket is disconnected, and that the socket
// keeps serving others.
func TestPull_Strangers(t *testing.T) {
	t.Parallel()
	p := startSocket(t, Pull, defaultPulse)
	old := greeting()
	old[versionAt] = 1
	curve := greeting()
	copy(curve[mechanismAt:], "CURVE")
	afterOpening := func(b []byte) string { return string(opening("PUSH")) + string(b) }
	for name, send := range map[string]string{
		"HTTP":                     "GET / HTTP/1.1\r\nHost: x\r\n\r\n",
		"ZMTP 2":                   string(old),
		"CURVE":                    string(curve),
		"a DEALER":                 string(opening("DEALER")),
		"READY without a type":     string(greeting()) + "\x04\x06\x05READY",
		"a property without value": string(greeting()) + "\x04\x07\x05READY\xff",
		"a message before READY":   string(greeting()) + "\x00\x01x",
		"a frame above the limit":  afterOpening(longHeader(0, testMaxFrame+1)),
		"a frame of 2^64 bytes":    afterOpening(longHeader(0, math.MaxUint64)),
		"a long command":           afterOpening(longHeader(flagCommand, 1<<16)),
	} {
		c, err := net.Dial("tcp4", p.listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		if err := c.SetDeadline(time.Now().Add(testTimeout)); err != nil {
			t.Fatal(err)
		}
		_, err = io.WriteString(c, send)
		if err == nil {
			_, err = io.Copy(io.Discard, c)
		}
		var late net.Error
		if errors.As(err, &late) && late.Timeout() {
			t.Errorf("%s: still connected", name)
		}
		c.Close()
	}
	s := startPush(t, p.Port())
	if _, err := s.Send("hello", 0); err != nil {
		t.Fatal(err)
	}
	if m := receive(t, p); string(m.Parts[0]) != "hello" {
		t.Errorf("got %q, want hello", m.Parts[0])
	}
}

// overTCP is a pipe that has an address, and whose last bytes can be read after the other side
// has closed it.
type overTCP struct{ net.Conn }

func (overTCP) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1} }

func (c overTCP) SetReadDeadline(t time.Time) error {
	_ = c.Conn.SetReadDeadline(t) // It fails once the other side has closed the pipe.
	return nil
}

// FuzzServe checks that a valid message is delivered, and that no bytes after it cause a panic or a hang.
func FuzzServe(f *testing.F) {
	f.Add([]byte("\x00\x05hello"))
	f.Add(defaultPulse.ping())
	f.Add(append(longHeader(0, 1), 'x'))
	f.Add(slices.Concat([]byte{flagMore, 1, 'x'}, longHeader(flagMore, 1), []byte{'x'}, shortFrame()))
	f.Fuzz(func(t *testing.T, sent []byte) {
		for _, kind := range []Type{Pull, Router} {
			s := &Socket{kind: kind, maxFrame: testMaxFrame, ping: defaultPulse.ping(),
				messages: make(chan Message, len(sent)+1), stopping: t.Context(), closing: t.Context(),
				conns: map[string]*conn{}}
			client, server := net.Pipe()
			var both sync.WaitGroup
			both.Go(func() { _, _ = io.Copy(io.Discard, client) })
			both.Go(func() {
				stream := opening(kind.peers[0])
				_, _ = client.Write(append(append(stream, "\x00\x05first"...), sent...))
				client.Close()
			})
			s.reading.Add(1)
			s.serve(s.add(overTCP{server}))
			both.Wait()
			select {
			case m := <-s.messages:
				if string(m.Parts[0]) != "first" || m.From != "127.0.0.1" {
					t.Errorf("%s: got %q from %s, want the first message from loopback", kind.name, m.Parts, m.From)
				}
			default:
				t.Errorf("%s: nothing was received", kind.name)
			}
		}
	})
}
