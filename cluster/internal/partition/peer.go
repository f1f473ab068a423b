package partition

import (
	"context"
	"errors"
	"net"
	"syscall"
)

// Peer is the result of probing another member of the cluster.
type Peer struct {
	ID     string
	Addr   string // host:port of the member's peer port
	Voter  bool
	Status PeerStatus
}

// PeerStatus says what a probe found out about another member.
type PeerStatus int

const (
	// HostUnreachable means that no packet came back from the member's machine.
	HostUnreachable PeerStatus = iota
	// NotResponding means that the network works, but the member's process is stopped or frozen.
	NotResponding
	// HasNoLeader means that the member responded and has no leader.
	HasNoLeader
	// HasLeader means that the member responded and is the leader or follows one.
	HasLeader
)

// StatusAfterDial returns the status of a member that did not respond to requests, given the result of opening a TCP
// connection to it. The kernel accepts connections for a frozen process and refuses them for a stopped one. Container
// platforms remove the name of a stopped container from DNS.
func StatusAfterDial(err error) PeerStatus {
	if err == nil || errors.Is(err, syscall.ECONNREFUSED) || isNameNotFound(err) {
		return NotResponding
	}
	return HostUnreachable
}

// Resolver resolves host names. *net.Resolver implements it.
type Resolver interface {
	LookupHost(ctx context.Context, host string) (addrs []string, err error)
}

func isNameNotFound(err error) bool {
	dnsErr, ok := errors.AsType[*net.DNSError](err)
	return ok && dnsErr.IsNotFound
}
