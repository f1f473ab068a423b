package main

import (
	"fmt"
	"net/url"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// withdrawalTimeout limits how long drain waits for the other servers to drop the drained one as a P2P peer. They need
// 15 to 20 s with LMCache's default heartbeat interval. Tests shorten it.
var withdrawalTimeout = 30 * time.Second

// awaitWithdrawal waits until no server uses the drained one as a P2P peer, or withdrawalTimeout has passed. It updates
// job and returns the latest response.
func (c *jobCommand) awaitWithdrawal(response []byte, job *operationResponse) ([]byte, error) {
	fmt.Fprintf(c.ErrOrStderr(), "kvctrld: waiting until the other servers have dropped %q as a P2P peer\n", c.serverID)
	deadline := time.Now().Add(withdrawalTimeout)
	err := c.pollUntilDone(jobPollInterval, func() (done bool, err error) {
		body, err := c.get(replica.Servers, "/events/"+url.PathEscape(c.operationID)+"?consistency=linearizable")
		latest, err := decodeResponse[operationResponse](body, err)
		if err != nil {
			return false, err
		}
		if !latest.CanStop && len(latest.PeersLeft) == 0 && latest.NewUniqueBytes == 0 {
			// Either the drain no longer marks the server, or the replica runs a release without these fields.
			if drained, err := c.stillDrained(); err != nil || drained {
				return time.Now().After(deadline), err
			}
		}
		latest.Copied = job.Copied // It includes the bytes of earlier operation IDs.
		response, *job = body, latest
		return len(job.PeersLeft) == 0 || time.Now().After(deadline), nil
	})
	switch {
	case err != nil:
		err = fmt.Errorf("the drain has succeeded, but %s may still be a P2P peer: %w", c.serverID, err)
	case len(job.PeersLeft) == 0 && !job.CanStop && job.NewUniqueBytes == 0:
		err = &exitError{code: exitFailed, err: fmt.Errorf(
			"%s is no longer drained: the drain was cancelled or replaced, or the server has left", c.serverID)}
	}
	return response, err
}

// stillDrained reports whether the command's drain still marks its server.
func (c *jobCommand) stillDrained() (bool, error) {
	fleet, err := decodeResponse[serverList](c.get(replica.Servers, "/instances?consistency=linearizable"))
	for _, server := range fleet.Instances {
		if server.ID == c.serverID && server.EventID == c.operationID {
			return true, err
		}
	}
	return false, err
}
