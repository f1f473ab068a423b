package zmtp

import (
	"errors"
	"fmt"
	"io"
	"net"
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

const patience = time.Minute

func startSocket(t *testing.T, kind Type, p pulse) *Socket {
	t.Helper()
	l, err := listen(kind, "tcp4", "127.0.0.1:0", 1<<20, p)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(l.Close)
	return l
}

// startPush returns a PUSH socket of libzmq, as workers have it.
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
	if err := errors.Join(s.SetLinger(0), s.SetSndtimeo(500*time.Millisecond), s.SetRcvtimeo(patience),
		s.Connect("tcp://127.0.0.1:"+strconv.Itoa(port))); err != nil {
		t.Fatal(err)
	}
	return s
}

func take(t *testing.T, p *Socket) Message {
	t.Helper()
	select {
	case m := <-p.Messages():
		return m
	case <-time.After(patience):
		t.Fatalf("no message within %s", patience)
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

// TestPull_Sizes sends messages of all forms, in several parts.
func TestPull_Sizes(t *testing.T) {
	t.Parallel()
	p := startSocket(t, Pull, pulse{interval, timeToLive})
	s := startPush(t, p.Port())
	sizes := []int{0, 1, 255, 256, Pull.buffer, Pull.buffer + 1, 1<<20 - 1, 1 << 20}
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
		if m := take(t, p); string(m.Parts[0]) != string(want) || m.From != "127.0.0.1" {
			t.Errorf("part %d: %d bytes from %s, want the %d that were sent", i, len(m.Parts[0]), m.From, len(want))
		}
	}
}

// TestPull_BackPressure checks that a sender whose messages are not taken keeps them and its
// connection, for as long as that lasts.
func TestPull_BackPressure(t *testing.T) {
	t.Parallel()
	beat := pulse{20 * time.Millisecond, patience}
	p := startSocket(t, Pull, beat)
	s := startPush(t, p.Port())
	sent := fill(t, s)
	<-time.After((maxSilence + 20) * beat.interval) // time is what could do harm here
	for n := range sent {
		if m := take(t, p); string(m.Parts[0]) != strconv.Itoa(n) {
			t.Fatalf("message %d of %d is %q", n, sent, m.Parts[0])
		}
		take(t, p) // the padding
	}
}

// TestPull_SenderDiesUnderBackPressure is what ends a process that uses libzmq's heartbeats.
func TestPull_SenderDiesUnderBackPressure(t *testing.T) {
	t.Parallel()
	p := startSocket(t, Pull, pulse{5 * time.Millisecond, patience})
	for range 3 {
		c, err := net.Dial("tcp4", p.listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		message := append([]byte{0, 200}, make([]byte, 200)...)
		hello := append(greeting(), ready("PUSH")...)
		for range 100 {
			hello = append(hello, message...)
		}
		if _, err := c.Write(hello); err != nil {
			t.Fatal(err)
		}
		take(t, p) // the rest waits
		if err := errors.Join(c.(*net.TCPConn).SetLinger(0), c.Close()); err != nil {
			t.Fatal(err)
		}
	}
	s := startPush(t, p.Port())
	if _, err := s.Send("alive", 0); err != nil {
		t.Fatal(err)
	}
	for string(take(t, p).Parts[0]) != "alive" {
	}
}

// TestPull_Frozen checks that libzmq leaves a replica that has stopped answering, without a
// proxy that would close the connection.
func TestPull_Frozen(t *testing.T) {
	t.Parallel()
	beat := pulse{50 * time.Millisecond, 500 * time.Millisecond}
	first, second := startSocket(t, Pull, beat), startSocket(t, Pull, beat)
	service := startService(t, first.Port())
	s := startPush(t, service.port())
	if _, err := s.Send("1", 0); err != nil {
		t.Fatal(err)
	}
	if m := take(t, first); string(m.Parts[0]) != "1" {
		t.Fatalf("received %q", m.Parts[0])
	}
	awaitPing(t, service, greetingSize+len(ready("PULL")))
	service.freeze(second.Port())
	awaitMove(t, s, second)
}

// TestPull_Thawed checks that a sender which has left a frozen replica, and has come back to it, loses
// nothing, and does not overtake itself. Frozen means here that no PINGs are sent and nothing is read.
func TestPull_Thawed(t *testing.T) {
	t.Parallel()
	beat := pulse{time.Hour, 300 * time.Millisecond}
	p := startSocket(t, Pull, beat)
	s := startPush(t, p.Port())
	const messages = 200
	for n := range messages {
		if _, err := s.Send(strconv.Itoa(n), 0); err != nil {
			t.Fatal(err)
		}
		<-time.After(5 * time.Millisecond) // over several times to live
	}
	for n := range messages {
		if m := take(t, p); string(m.Parts[0]) != strconv.Itoa(n) {
			t.Fatalf("message %d is %q", n, m.Parts[0])
		}
	}
}

// TestRouter_Frozen is the same just after an answer, which ends the time to live of the PING
// before it. There is no other PING.
func TestRouter_Frozen(t *testing.T) {
	t.Parallel()
	beat := pulse{time.Hour, 2 * time.Second}
	first, second := startSocket(t, Router, beat), startSocket(t, Router, beat)
	service := startService(t, first.Port())
	s := startPeer(t, zmq.DEALER, service.port())
	if _, err := s.Send("question", 0); err != nil {
		t.Fatal(err)
	}
	if err := first.Send(take(t, first).Peer, []byte("answer")); err != nil {
		t.Fatal(err)
	}
	if got, err := s.Recv(0); err != nil || got != "answer" {
		t.Fatalf("%q, %v", got, err)
	}
	awaitPing(t, service, greetingSize+len(ready("ROUTER"))+len(beat.ping())+len("\x00\x06answer"))
	service.freeze(second.Port())
	awaitMove(t, s, second)
}

// awaitPing waits until a PING has passed after so many bytes: the kernel would still deliver
// what a frozen process has sent.
func awaitPing(t *testing.T, s *service, after int) {
	t.Helper()
	pinged := int64(after + len(pulse{}.ping()))
	for deadline := time.Now().Add(patience); s.back.Load() < pinged; {
		if time.Now().After(deadline) {
			t.Fatalf("no PING within %s", patience)
		}
		<-time.After(time.Millisecond)
	}
}

// awaitMove sends messages until one arrives at another socket. What is on its way when the
// old connection is given up is lost.
func awaitMove(t *testing.T, s *zmq.Socket, to *Socket) {
	t.Helper()
	for n := 2; ; n++ {
		if _, err := s.Send(strconv.Itoa(n), 0); err != nil {
			t.Fatal(err)
		}
		select {
		case <-to.Messages():
			return
		case <-time.After(20 * time.Millisecond):
			if time.Duration(n)*20*time.Millisecond > patience {
				t.Fatalf("the sender is still connected after %s", patience)
			}
		}
	}
}

// service passes connections on, like a Service in Kubernetes: it never closes one because
// of what is behind it.
type service struct {
	t      *testing.T
	l      net.Listener
	target atomic.Int64
	back   atomic.Int64                  // bytes passed to senders
	frozen atomic.Pointer[chan struct{}] // closed: connections made before pass nothing on
	wg     sync.WaitGroup
}

func startService(t *testing.T, port int) *service {
	t.Helper()
	l, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := &service{t: t, l: l}
	s.aim(port)
	s.wg.Go(func() {
		for {
			in, err := l.Accept()
			if err != nil {
				return
			}
			s.wg.Go(func() { s.pass(in, *s.frozen.Load()) })
		}
	})
	t.Cleanup(func() {
		l.Close()
		s.wg.Wait()
	})
	return s
}

func (s *service) port() int { return s.l.Addr().(*net.TCPAddr).Port }

func (s *service) aim(port int) {
	s.target.Store(int64(port))
	frozen := make(chan struct{})
	s.frozen.Store(&frozen)
}

// freeze stops all traffic of existing connections, and sends new ones to another port.
func (s *service) freeze(port int) {
	old := *s.frozen.Load()
	s.aim(port)
	close(old)
}

func (s *service) pass(in net.Conn, frozen <-chan struct{}) {
	defer in.Close()
	out, err := net.Dial("tcp4", fmt.Sprintf("127.0.0.1:%d", s.target.Load()))
	if err != nil {
		s.t.Error(err)
		return
	}
	defer out.Close()
	var ways sync.WaitGroup
	way := func(to, from net.Conn, passed *atomic.Int64) {
		b := make([]byte, 4096)
		for {
			n, err := from.Read(b)
			select {
			case <-frozen:
				if err != nil {
					out.Close() // and not the other one, which has to find out by itself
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
	ways.Go(func() { way(out, in, new(atomic.Int64)) })
	ways.Go(func() { way(in, out, &s.back) })
	ways.Wait()
}

// TestPull_Stop checks that what has arrived is still handed over, and that the port is free.
func TestPull_Stop(t *testing.T) {
	t.Parallel()
	p := startSocket(t, Pull, pulse{interval, timeToLive})
	hello := append(greeting(), ready("PUSH")...)
	for n := range byte(100) {
		hello = append(hello, 0, 1, n)
	}
	c, err := net.Dial("tcp4", p.listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.Write(hello); err != nil {
		t.Fatal(err)
	}
	take(t, p)
	p.Stop()
	n := 1
	for range p.Messages() {
		n++
	}
	if n != 100 {
		t.Errorf("%d of 100 messages", n)
	}
	l, err := net.Listen("tcp4", p.listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	l.Close()
}

// TestRouter_Answers asks as workers do: a REQ one question after the other, a DEALER many at
// once.
func TestRouter_Answers(t *testing.T) {
	t.Parallel()
	r := startSocket(t, Router, pulse{interval, timeToLive})
	var serving sync.WaitGroup
	serving.Go(func() {
		for m := range r.Messages() {
			if len(m.Parts) != 2 || len(m.Parts[0]) != 0 {
				t.Errorf("received %q", m.Parts)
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
			t.Errorf("answer of %d bytes to %d, %v", len(answer), size, err)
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
			t.Fatalf("answer %d is %q, %v", n, answer, err)
		}
	}
}

// TestRouter_LastAnswers checks that Close still sends what Send was given, and that a peer
// which is gone, or does not read, is an error for Send and nothing else.
func TestRouter_LastAnswers(t *testing.T) {
	t.Parallel()
	r := startSocket(t, Router, pulse{interval, timeToLive})
	deaf, err := net.Dial("tcp4", r.listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer deaf.Close()
	if _, err := deaf.Write(append(append(greeting(), ready("DEALER")...), 0, 1, 'x')); err != nil {
		t.Fatal(err)
	}
	m := take(t, r)
	answer := make([]byte, 100_000)
	for n := 0; ; n++ {
		if err = r.Send(m.Peer, answer); err != nil {
			break
		}
		if n > 100*maxUnsent {
			t.Fatal("everything is accepted for a peer that does not read")
		}
	}
	if !errors.Is(err, ErrUnread) {
		t.Errorf("a peer that does not read: %v", err)
	}
	if err := r.Send("nobody", answer); !errors.Is(err, ErrGone) {
		t.Errorf("a peer that is gone: %v", err)
	}

	dealer := startPeer(t, zmq.DEALER, r.Port())
	if _, err := dealer.Send("question", 0); err != nil {
		t.Fatal(err)
	}
	if err := r.Send(take(t, r).Peer, []byte("answer")); err != nil {
		t.Fatal(err)
	}
	r.Close()
	if got, err := dealer.Recv(0); err != nil || got != "answer" {
		t.Errorf("%q, %v", got, err)
	}
}

// TestRouter_Stop checks that a question which has arrived can still be answered.
func TestRouter_Stop(t *testing.T) {
	t.Parallel()
	r := startSocket(t, Router, pulse{interval, timeToLive})
	dealer := startPeer(t, zmq.DEALER, r.Port())
	for range 2 {
		if _, err := dealer.Send("question", 0); err != nil {
			t.Fatal(err)
		}
	}
	m := take(t, r)
	for deadline := time.Now().Add(patience); len(r.Messages()) == 0 && time.Now().Before(deadline); {
		<-time.After(time.Millisecond)
	}
	r.Stop()
	n := 1
	for range r.Messages() {
		n++
	}
	if n != 2 {
		t.Errorf("%d of 2 questions", n)
	}
	if err := r.Send(m.Peer, []byte("answer")); err != nil {
		t.Fatal(err)
	}
	if got, err := dealer.Recv(0); err != nil || got != "answer" {
		t.Errorf("%q, %v", got, err)
	}
}

// TestRouter_StopDuringHandshake checks that whoever connects and says nothing does not delay
// a stop, or the answers to others.
func TestRouter_StopDuringHandshake(t *testing.T) {
	t.Parallel()
	r := startSocket(t, Router, pulse{interval, timeToLive})
	mute, err := net.Dial("tcp4", r.listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer mute.Close()
	if _, err := io.ReadFull(mute, make([]byte, greetingSize)); err != nil { // it is being served
		t.Fatal(err)
	}
	r.Stop()
	select {
	case _, open := <-r.Messages():
		if open {
			t.Error("a message from nobody")
		}
	case <-time.After(handshakeLimit / 2):
		t.Error("the end waits for a handshake")
	}
}

// slowToEnd is a connection that was closed during a write, which has yet to notice.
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

// TestConn_FinishWaits checks that no goroutine is left, whoever has closed the connection.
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
			t.Error("the goroutine that writes still runs")
		}
	})
}

// TestPull_Strangers checks that whatever is not a PUSH socket is disconnected, and others
// are not disturbed.
func TestPull_Strangers(t *testing.T) {
	t.Parallel()
	p := startSocket(t, Pull, pulse{interval, timeToLive})
	old := greeting()
	old[versionAt] = 1
	curve := greeting()
	copy(curve[mechanismAt:], "CURVE")
	hello := func(b ...byte) string { return string(greeting()) + string(ready("PUSH")) + string(b) }
	for name, send := range map[string]string{
		"HTTP":                     "GET / HTTP/1.1\r\nHost: x\r\n\r\n",
		"ZMTP 2":                   string(old),
		"CURVE":                    string(curve),
		"a DEALER":                 string(greeting()) + string(ready("DEALER")),
		"no type":                  string(greeting()) + "\x04\x06\x05READY",
		"a property without value": string(greeting()) + "\x04\x07\x05READY\xff",
		"a message instead":        string(greeting()) + "\x00\x01x",
		"a frame too long":         hello(flagLong, 0, 0, 0, 0, 0, 0x10, 0, 1),
		"a frame of 2^64 bytes":    hello(flagLong, 255, 255, 255, 255, 255, 255, 255, 255),
		"a long command":           hello(flagLong|flagCommand, 0, 0, 0, 0, 0, 1, 0, 0),
	} {
		c, err := net.Dial("tcp4", p.listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		if err := c.SetDeadline(time.Now().Add(patience)); err != nil {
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
	if m := take(t, p); string(m.Parts[0]) != "hello" {
		t.Errorf("received %q", m.Parts[0])
	}
}

// overTCP is a pipe that has an address, and whose last bytes can be read after the other side
// has closed it.
type overTCP struct{ net.Conn }

func (overTCP) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1} }

func (c overTCP) SetReadDeadline(t time.Time) error {
	_ = c.Conn.SetReadDeadline(t) // a pipe that the other side has closed refuses
	return nil
}

// FuzzServe: a message arrives, and no bytes after it disturb the process.
func FuzzServe(f *testing.F) {
	f.Add([]byte("\x00\x05hello"))
	f.Add(pulse{interval, timeToLive}.ping())
	f.Add([]byte{flagLong, 0, 0, 0, 0, 0, 0, 0, 1, 'x'})
	f.Add([]byte{flagMore, 1, 'x', flagMore | flagLong, 0, 0, 0, 0, 0, 0, 0, 1, 'x', 0, 0})
	f.Fuzz(func(t *testing.T, sent []byte) {
		for _, kind := range []Type{Pull, Router} {
			s := &Socket{kind: kind, maxFrame: 1 << 20, ping: pulse{interval, timeToLive}.ping(),
				messages: make(chan Message, len(sent)+1), stopping: t.Context(), closing: t.Context(),
				conns: map[string]*conn{}}
			client, server := net.Pipe()
			var both sync.WaitGroup
			both.Go(func() { _, _ = io.Copy(io.Discard, client) })
			both.Go(func() {
				hello := append(greeting(), ready(kind.peers[0])...)
				_, _ = client.Write(append(append(hello, "\x00\x05first"...), sent...))
				client.Close()
			})
			s.reading.Add(1)
			s.serve(s.add(overTCP{server}))
			both.Wait()
			select {
			case m := <-s.messages:
				if string(m.Parts[0]) != "first" || m.From != "127.0.0.1" {
					t.Errorf("%s: received %q from %s", kind.name, m.Parts, m.From)
				}
			default:
				t.Errorf("%s: nothing was received", kind.name)
			}
		}
	})
}
