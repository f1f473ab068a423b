package zmtp

import (
	"io"
	"net"
	"testing"
	"time"
)

func TestDisconnectPeers_StillReceivesWhatThePeerHasSent(t *testing.T) {
	t.Parallel()
	const messages = 100 // more than the socket reads ahead
	socket := startSocket(t, Pull, defaultPulse)
	stream := append(greeting(), ready("PUSH")...)
	for n := range byte(messages) {
		stream = append(stream, 0, 1, n)
	}
	conn, err := net.Dial("tcp4", socket.listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if _, err := conn.Write(stream); err != nil {
		t.Fatal(err)
	}
	receive(t, socket)

	if err := conn.SetReadDeadline(time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
	readErr := make(chan error, 1)
	go func() {
		_, err := io.Copy(io.Discard, conn)
		readErr <- err
	}()
	for len(readErr) == 0 { // A call skips the connection while a PING is being written.
		socket.DisconnectPeers(nil)
		time.Sleep(time.Millisecond)
	}
	if err := <-readErr; err != nil {
		t.Fatalf("got %v, want the end of the connection", err)
	}
	conn.Close()
	for want := byte(1); want < messages; want++ {
		if got := receive(t, socket).Parts[0][0]; got != want {
			t.Fatalf("got message %d, want %d", got, want)
		}
	}
}

func TestDisconnectPeers_LibzmqReconnects(t *testing.T) {
	t.Parallel()
	socket := startSocket(t, Pull, defaultPulse)
	push := startPush(t, socket.Port())
	if _, err := push.Send("before", 0); err != nil {
		t.Fatal(err)
	}
	oldPeer := receive(t, socket).Peer

	isNew := func(peer string) bool { return peer != oldPeer }
	deadline := time.Now().Add(time.Minute)
	for len(socket.connections(func(c *conn) bool { return isNew(c.peer) })) == 0 {
		if time.Now().After(deadline) {
			t.Fatal("got no new connection, want the peer to reconnect")
		}
		socket.DisconnectPeers(isNew)
		time.Sleep(10 * time.Millisecond)
	}
	if _, err := push.Send("after", 0); err != nil {
		t.Fatal(err)
	}
	if got := receive(t, socket); string(got.Parts[0]) != "after" || !isNew(got.Peer) {
		t.Errorf("got %q on connection %s, want \"after\" on a new connection", got.Parts[0], got.Peer)
	}
}
