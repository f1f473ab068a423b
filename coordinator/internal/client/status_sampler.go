package client

import (
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// statusSpacing is the shortest time between two status requests of one replica to one server.
const statusSpacing = 300 * time.Millisecond

// statusSource identifies one registration of a server, so that its status is never taken for that of the next.
type statusSource struct {
	id             string
	registrationID uint64
}

// sampleStatus returns a response to GET /status that was requested after the call. Every reader of the status goes
// through it, and concurrent readers share a request. The sample's error is an *Error.
func (c *Client) sampleStatus(ctx context.Context, server directory.Server) sample[response] {
	source := statusSource{id: server.ID, registrationID: server.Lease}
	sample := c.statuses.Sample(ctx, source, func(ctx context.Context) (response, error) {
		ctx, cancel := context.WithTimeout(ctx, statusTimeout)
		defer cancel()
		return c.roundTrip(ctx, server, http.MethodGet, "/status", nil, nil)
	})
	if sample.Err != nil && !errors.As(sample.Err, new(*Error)) {
		sample.Err = errorf(Unreachable, "request not sent: %v", sample.Err)
	}
	return sample
}

// P2PPeers returns the IDs of the servers that a server currently uses as P2P peers. known is false if the server does
// not respond or does not list them.
func (c *Client) P2PPeers(ctx context.Context, server directory.Server) (ids []string, known bool) {
	var body struct {
		Peers []string `json:"p2p_peers"`
	}
	sample := c.sampleStatus(ctx, server)
	if sample.Err != nil || sample.Value.decode(&body) != nil {
		return nil, false
	}
	return body.Peers, body.Peers != nil
}

// NewProber returns a Prober with the client's API key. It has its own connections, but shares its status requests
// with the client.
func (c *Client) NewProber(listServers func() []directory.Server) *Prober {
	p := NewProber(listServers, c.apiKey, nil)
	p.client.statuses = c.statuses
	return p
}
