package p2p

import (
	"context"
	"errors"
	"io"
	"net"
	"strings"
	"syscall"
	"time"

	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
)

// Transport is the protocol in which a server sends and answers P2P lookups. Servers with different transports cannot
// read from each other.
type Transport string

// The values are the names of LMCache's flag --transport.
const (
	UnknownTransport Transport = ""
	ZeroMQ           Transport = "zmq"
	GRPC             Transport = "grpc"
)

// TransportOf returns the transport of a URL at which a server looks up a peer.
func TransportOf(url string) Transport {
	switch scheme, _, _ := strings.Cut(url, "://"); scheme {
	case "tcp":
		return ZeroMQ
	case "grpc":
		return GRPC
	}
	return UnknownTransport
}

// Conflicts reports whether two transports are known to differ.
func (t Transport) Conflicts(other Transport) bool {
	return t != other && t != UnknownTransport && other != UnknownTransport
}

// DropPort is the mq_port that makes ZeroMQ peers drop a server at their next poll.
const DropPort = -1

// DropHost returns the ip that does the same for gRPC peers, which accept any port. It has an unmatched bracket, so
// their URL parser rejects it.
func DropHost(host string) string { return "[" + strings.Trim(host, "[]") }

// PortState is the result of a connection to a server's port.
type PortState uint8

const (
	// PortUnknown means that the attempt timed out or found no route, as behind a firewall that admits only peers.
	PortUnknown PortState = iota
	PortOpen
	PortRefused
)

// greetingTimeout limits Greet.
const greetingTimeout = 2 * time.Second

// Greet connects to a P2P port, and identifies its transport by the bytes with which both protocols greet a client.
//
// It sends ZeroMQ's signature first, whatever the transport. A sidecar would respond to the preface of HTTP/2 itself,
// and make every server look like one with gRPC.
func Greet(ctx context.Context, address string) (PortState, Transport) {
	ctx, cancel := context.WithTimeout(ctx, greetingTimeout)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if errors.Is(err, syscall.ECONNREFUSED) {
		return PortRefused, UnknownTransport
	} else if err != nil {
		return PortUnknown, UnknownTransport
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })() // ends the read

	const zmtpSignature, http2Settings = 0xff, 0x04
	var greeting [4]byte                        // A frame of HTTP/2 begins with three bytes of length, and its type.
	_, _ = io.WriteString(conn, zmtp.Signature) // The greeting may have arrived even if this fails.
	_, err = io.ReadFull(conn, greeting[:])
	switch {
	case err == nil && greeting[0] == zmtpSignature:
		return PortOpen, ZeroMQ
	case err == nil && greeting[0] == 0 && greeting[3] == http2Settings:
		return PortOpen, GRPC
	}
	return PortOpen, UnknownTransport
}

// Ports is what a replica has found out about the P2P ports of one registration.
type Ports struct {
	Transport Transport
	// Lookup and Transfer are the states of the two ports while the server's HTTP port responded.
	Lookup, Transfer PortState
}
