package plane

import (
	"context"
	"net/http"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
)

// probeTransport opens a new connection for each probe, ignores HTTP_PROXY and follows no redirect.
var probeTransport = &http.Transport{DisableKeepAlives: true, MaxResponseHeaderBytes: 64 << 10}

// isServerHealthy is the liveness probe. It uses LMCache's GET /healthcheck, which needs no API key. Only
// status 200 counts, because a sidecar proxy responds with an error status in place of a dead server.
func isServerHealthy(ctx context.Context, server directory.Server) bool {
	if server.Unverified() || loopback.IsRemote(server.Annotations().From, server.IP) {
		return false // The address may not be the server's.
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+server.Address()+"/healthcheck", nil)
	if err != nil {
		return false
	}
	response, err := probeTransport.RoundTrip(request)
	if err != nil {
		return false
	}
	response.Body.Close()
	return response.StatusCode == http.StatusOK
}
