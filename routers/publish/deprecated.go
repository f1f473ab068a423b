package publish

import "net/http"

// PeerPath is where followers of the second release look for the leader's PeerHandler.
//
// Deprecated: every replica serves the routers that dial it.
const PeerPath = "/kv-events/"

// PeerHandler answers those followers that nobody takes over their routers. They disconnect them, and the routers dial
// again.
//
// Deprecated: every replica serves the routers that dial it.
func (*Publisher) PeerHandler() http.Handler { return http.NotFoundHandler() }
