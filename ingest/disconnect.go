package ingest

// DisconnectWorkers makes the connected workers reconnect, so that a load balancer can move them to another replica.
// Events that the workers have already sent are still processed. A connection with a request in progress stays open,
// because a worker whose registration gets no response sends nothing more until its engine restarts.
//
// Any goroutine may call it once Open has returned.
func (s *Server) DisconnectWorkers() {
	for _, p := range s.pullers {
		p.sock.DisconnectPeers(nil)
	}
	for _, r := range s.routers {
		r.sock.DisconnectPeers(r.hasRequestInProgress)
	}
}

// hasRequestInProgress reports whether a connection is waiting for a response.
func (r *router) hasRequestInProgress(peer string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.last[peer] != nil
}
