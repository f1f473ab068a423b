package partition

import (
	"context"
	"net"
	"slices"
	"time"
)

// dnsTimeout limits all DNS queries of one check together.
const dnsTimeout = 2 * time.Second

// ReadyDNS is a DNS name that resolves to the replicas that pass their readiness probe, such as a headless Service in
// Kubernetes. It shows a replica the state of peers that the replica cannot reach.
type ReadyDNS struct {
	Name     string // empty if there is no such name
	Resolver Resolver
}

// countReady returns how many of the peers have an address that the name resolves to.
func (r ReadyDNS) countReady(ctx context.Context, peers []Peer) (int, error) {
	ctx, cancel := context.WithTimeout(ctx, dnsTimeout)
	defer cancel()
	readyAddrs, err := r.lookup(ctx, r.Name)
	if err != nil {
		return 0, err
	}
	count := 0
	for _, peer := range peers {
		host, _, err := net.SplitHostPort(peer.Addr)
		if err != nil {
			continue // The member has moved and has not announced its new address yet.
		}
		addrs, err := r.lookup(ctx, host)
		if err != nil {
			return 0, err
		}
		if slices.ContainsFunc(addrs, func(addr string) bool { return slices.Contains(readyAddrs, addr) }) {
			count++
		}
	}
	return count, nil
}

// lookup returns the addresses of a host. A name that does not exist has none, which is not an error.
func (r ReadyDNS) lookup(ctx context.Context, host string) ([]string, error) {
	addrs, err := r.Resolver.LookupHost(ctx, host)
	if isNameNotFound(err) {
		return nil, nil
	}
	return addrs, err
}
