package attached

import "github.com/kvctrl/kvctrl/coordinator/p2p"

// This file records how the servers are attached to each other.

// SetPorts records what the prober has found out about a server's P2P ports.
func (t *Table) SetPorts(id string, ports p2p.Ports) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if s := t.servers[id]; s != nil {
		s.ports = ports
	}
}

// Ports returns the value of SetPorts for a server's current registration, or the zero value.
func (t *Table) Ports(id string) p2p.Ports {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if s := t.servers[id]; s != nil {
		return s.ports
	}
	return p2p.Ports{}
}

// Transports returns the number of servers that are known to use each P2P transport.
func (t *Table) Transports() (zeroMQ, grpc int) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, s := range t.servers {
		switch s.ports.Transport {
		case p2p.ZeroMQ:
			zeroMQ++
		case p2p.GRPC:
			grpc++
		}
	}
	return zeroMQ, grpc
}
