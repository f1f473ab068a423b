package attached

// This file records how the servers are attached to each other. Its functions are no methods, because the methods of
// Table are part of the public API.

// SetPeersUseGRPC records whether a server's status has shown gRPC or ZeroMQ as the transport to its P2P peers. Peers
// cannot mix the two, so the latest status stands for the fleet.
func SetPeersUseGRPC(t *Table, grpc bool) { t.peersUseGRPC.Store(grpc) }

// PeersUseGRPC returns the value of SetPeersUseGRPC. It is false by default, as in LMCache.
func PeersUseGRPC(t *Table) bool { return t.peersUseGRPC.Load() }
