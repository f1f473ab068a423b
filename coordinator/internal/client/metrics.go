package client

import (
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// Metrics returns a server's GET /metrics, and the time of the response by the server's clock, which is zero if
// unknown. An error is an *Error with a short cause for display, such as "connection refused".
func (c *Client) Metrics(ctx context.Context, server directory.Server) (text []byte, serverTime time.Time, err error) {
	resp, err := c.roundTrip(ctx, server, http.MethodGet, "/metrics", nil, nil)
	if requestErr, ok := errors.AsType[*Error](err); ok {
		return nil, time.Time{}, &Error{Failure: requestErr.Failure, Why: portFailure(ctx, err).PortError}
	}
	switch {
	case err != nil:
		return nil, time.Time{}, errorf(Unreachable, "%v", err)
	case resp.rejectsKey():
		return nil, time.Time{}, errorf(Refused, "the server rejects the API key")
	case resp.status == http.StatusUnauthorized || resp.status == http.StatusForbidden:
		return nil, time.Time{}, errorf(Refused, "%s", proxyFailure(resp.status).PortError)
	case resp.status != http.StatusOK:
		return nil, time.Time{}, errorf(Refused, "GET /metrics returned %d %s", resp.status,
			http.StatusText(resp.status))
	}
	return resp.body, resp.serverTime(), nil
}
