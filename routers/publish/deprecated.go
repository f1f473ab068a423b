package publish

import "net/http"

// PeerPath is the path at which followers of release 0.2 call the leader's PeerHandler.
//
// Deprecated: every replica serves its own inbound connections.
const PeerPath = "/kv-events/"

// PeerHandler responds with 404 Not Found. A follower of release 0.2 then disconnects its routers, which reconnect.
//
// Deprecated: every replica serves its own inbound connections.
func (*Publisher) PeerHandler() http.Handler { return http.NotFoundHandler() }

// Restate calls Resync.
//
// Deprecated: use Resync.
func (p *Publisher) Restate(pod string) { p.Resync(pod) }
