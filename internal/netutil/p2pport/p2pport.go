// Package p2pport probes whether an engine's P2P port responds.
//
// LMCache waits forever for a peer's first response (a REQ socket without a timeout), on the loop that also sends the
// engine's heartbeats and events. An engine must therefore never be sent to a peer that has exited. Only a probe can
// detect that, because most workers send no heartbeats, and only those with the plugin deregister.
package p2pport

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"syscall"

	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
)

// Check connects to an engine's P2P port, and returns nil if the port returns a ZeroMQ greeting before ctx ends.
//
// libzmq greets every new connection immediately. A port that accepts but does not greet belongs to a frozen process,
// or to a proxy in front of an exited process.
//
// url is the peer_init_url that the engine registered. command is the host:port at which its
// worker takes commands. That port stands in for a P2P port on loopback, the default in
// LMCache's examples: it can only be reached from the engine's own machine, which need not
// be this one. Both ports are open for as long as the process lives.
func Check(ctx context.Context, url, command string) error {
	addr, err := Address(url)
	if err != nil {
		return err
	}
	addr = addressToProbe(addr, command)
	var dialer net.Dialer
	conn, err := dialer.DialContext(ctx, "tcp", addr)
	if err != nil {
		return err
	}
	defer conn.Close()
	stop := context.AfterFunc(ctx, func() { conn.Close() }) // ends the read
	defer stop()
	if _, err := io.WriteString(conn, zmtp.Signature); err != nil {
		return fmt.Errorf("%s accepts connections but no handshake: %w", addr, cmp.Or(context.Cause(ctx), err))
	}
	var signature [len(zmtp.Signature)]byte
	if _, err := io.ReadFull(conn, signature[:]); err != nil {
		return fmt.Errorf("%s accepts connections but sends no handshake: %w", addr, cmp.Or(context.Cause(ctx), err))
	}
	if signature[0] != 0xff || signature[9] != 0x7f {
		return fmt.Errorf("%s does not speak ZeroMQ", addr)
	}
	return nil
}

// addressToProbe returns the address of the P2P port, unless that is on another machine's loopback interface.
func addressToProbe(p2p, command string) string {
	if local(p2p) && !local(command) {
		return command
	}
	return p2p
}

// Alive returns nil if an engine's process greeted at one of its two ports, given as for Check.
//
// A firewall may keep this machine from the P2P port and still let the other engines reach it,
// and it may refuse connections just as a machine without the process does. The result is
// ECONNREFUSED only if both ports refuse. Without a url, the port for commands has to do.
func Alive(ctx context.Context, url, command string) error {
	if url == "" {
		return Check(ctx, command, command)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan error, 2)
	for _, port := range []string{url, command} {
		go func() { results <- Check(ctx, port, command) }() // ends with ctx; awaited here
	}
	first := <-results
	if first == nil {
		cancel()
	}
	second := <-results
	switch {
	case first == nil || second == nil:
		return nil
	case errors.Is(first, syscall.ECONNREFUSED):
		return second
	}
	return first
}

// Address returns the host:port of a peer_init_url. LMCache joins host and port with a
// colon, also for an IPv6 address without brackets, and libzmq separates them at the last
// one. LMCache's load tool puts tcp:// before them.
func Address(url string) (string, error) {
	text := strings.TrimPrefix(url, "tcp://")
	i := strings.LastIndexByte(text, ':')
	if i < 0 {
		return "", fmt.Errorf("peer_init_url %q has no port", url)
	}
	host, port := strings.Trim(text[:i], "[]"), text[i+1:]
	if host == "" { // package net would use this machine
		return "", errors.New("peer_init_url has no host")
	}
	return net.JoinHostPort(host, port), nil
}

// local reports whether an address means the machine on which it is used.
func local(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	return err == nil && loopback.Is(host)
}
