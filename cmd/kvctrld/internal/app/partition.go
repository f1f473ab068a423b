package app

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// partitionPollInterval is how often a connected replica checks whether it has become partitioned.
	partitionPollInterval = 500 * time.Millisecond
	// firstDisconnectDelay gives load balancers time to see the failing health check before clients reconnect.
	firstDisconnectDelay = 3 * time.Second
	// maxDisconnectInterval limits the backoff between disconnects of clients that have no other replica to go to.
	maxDisconnectInterval = time.Minute
)

// disconnectWhilePartitioned calls the disconnect functions repeatedly while the replica is partitioned, until ctx
// ends. Workers and routers keep their connections forever, and a load balancer can move them only when they
// reconnect. Some may return to this replica, for example if the load balancer checks health slowly.
func disconnectWhilePartitioned(ctx context.Context, connectivity func() cluster.Connectivity, disconnects []func()) {
	delay := backoff.Exponential{Initial: firstDisconnectDelay, Max: maxDisconnectInterval}
	var nextDisconnect time.Time // zero while the replica is not partitioned
	for backoff.Sleep(ctx, partitionPollInterval) {
		switch {
		case connectivity() != cluster.Partitioned:
			delay.Reset()
			nextDisconnect = time.Time{}
		case nextDisconnect.IsZero():
			nextDisconnect = time.Now().Add(delay.Next())
		case !time.Now().Before(nextDisconnect):
			for _, disconnect := range disconnects {
				disconnect()
			}
			nextDisconnect = time.Now().Add(delay.Next())
		}
	}
}

// connectivity counts a replica as partitioned if it has diverged or cannot commit, because its workers and routers
// should move then too.
func (p *process) connectivity() cluster.Connectivity {
	if health := p.node.Health()[p.node.NodeID()]; health.Diverged != nil || health.ShedsClients {
		return cluster.Partitioned
	}
	return p.node.Connectivity()
}

// checkReplicaReady implements cluster.Options.CheckReady with GET /readyz, which needs no API token.
func (c Config) checkReplicaReady(ctx context.Context, nodeID, url string) (ready bool, err error) {
	if c.ReplicaClient == nil {
		return false, errors.ErrUnsupported
	}
	client, err := c.ReplicaClient()
	if err != nil {
		return false, err
	}
	defer client.CloseIdleConnections()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, strings.TrimSuffix(url, "/")+"/readyz", nil)
	if err != nil {
		return false, err
	}
	response, err := client.Do(request)
	if err != nil {
		return false, err
	}
	defer response.Body.Close()
	// The response may come from a proxy, or from another replica that has taken over the address.
	if responder := response.Header.Get(rest.HeaderNode); responder != nodeID {
		return false, fmt.Errorf("%s is served by replica %q, want %q", url, responder, nodeID)
	}
	return response.StatusCode == http.StatusOK, nil
}
