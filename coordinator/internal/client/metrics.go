package client

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// Metrics returns a server's GET /metrics, and the time of the response by the server's clock, which is zero if
// unknown. An error is a short cause for display, such as "connection refused".
func (c *Client) Metrics(ctx context.Context, server directory.Server) (text []byte, serverTime time.Time, err error) {
	resp, err := c.roundTrip(ctx, server, http.MethodGet, "/metrics", nil, nil)
	switch {
	case err != nil:
		return nil, time.Time{}, errors.New(portFailure(ctx, err).PortError)
	case resp.rejectsKey():
		return nil, time.Time{}, errors.New("the server rejects the API key")
	case resp.status == http.StatusUnauthorized || resp.status == http.StatusForbidden:
		return nil, time.Time{}, errors.New(proxyFailure(resp.status).PortError)
	case resp.status != http.StatusOK:
		return nil, time.Time{}, fmt.Errorf("GET /metrics returned %d %s", resp.status, http.StatusText(resp.status))
	}
	serverTime, _ = http.ParseTime(resp.date)
	return resp.body, serverTime, nil
}
