package cli

import (
	"fmt"
	"net/url"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/bytesize"
)

// withdrawalTimeout limits how long drain waits for the other servers to drop the drained one as a P2P peer. They need
// 15 to 20 s with LMCache's default heartbeat interval. Tests shorten it.
var withdrawalTimeout = 30 * time.Second

// confirmDrain checks that a successful drain still holds once the other servers have dropped its server. It updates
// job, whose Error it sets if --min-saved is no longer met, and returns the latest response.
func (c *jobCommand) confirmDrain(response []byte, job *operationResponse) (_ []byte, err error) {
	switch {
	case len(job.PeersLeft) > 0:
		response, err = c.awaitWithdrawal(response, job)
	case !job.CanStop && job.NewUniqueBytes == 0:
		// Either the drain no longer marks the server, or the replica runs a release without these fields.
		var registered, drained bool
		if registered, drained, err = c.drainState(); err != nil {
			err = fmt.Errorf("the drain has succeeded, but %s may be back in service: %w", c.serverID, err)
		} else if registered && !drained {
			err = c.noLongerDrained()
		}
	}
	switch {
	case err != nil || c.minSavedFraction == 0:
	case job.IndexIncomplete:
		job.Error = "events of the server were lost, so --min-saved cannot be verified"
	case job.NewUniqueBytes > 0 && currentSavedFraction(job) < c.minSavedFraction:
		job.Error = fmt.Sprintf("the server has gained %s of unique data since it was drained, so less than "+
			"--min-saved is saved; stop its traffic and drain it again", bytesize.Format(job.NewUniqueBytes))
	}
	return response, err
}

// currentSavedFraction returns the saved fraction of a server's unique data, including what it has gained since its
// drain.
func currentSavedFraction(job *operationResponse) float64 {
	if job.SavedFraction == nil {
		return 0
	}
	atRisk := float64(job.Copied.Copied + notCopiedBytes(job.Copied))
	return *job.SavedFraction * atRisk / (atRisk + float64(job.NewUniqueBytes))
}

func (c *jobCommand) noLongerDrained() error {
	return &exitError{code: exitFailed, err: fmt.Errorf(
		"%s is no longer drained: the drain was cancelled or replaced, or the server has left", c.serverID)}
}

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
			if _, drained, err := c.drainState(); err != nil || drained {
				return time.Now().After(deadline), err
			}
		}
		latest.Copied.Copied = job.Copied.Copied // It includes the bytes of earlier operation IDs.
		response, *job = body, latest
		return len(job.PeersLeft) == 0 || time.Now().After(deadline), nil
	})
	switch {
	case err != nil:
		err = fmt.Errorf("the drain has succeeded, but %s may still be a P2P peer: %w", c.serverID, err)
	case len(job.PeersLeft) == 0 && !job.CanStop && job.NewUniqueBytes == 0:
		err = c.noLongerDrained()
	}
	return response, err
}

// drainState reports whether the command's server is registered, and whether the command's drain still marks it.
func (c *jobCommand) drainState() (registered, drained bool, err error) {
	fleet, err := decodeResponse[serverList](c.get(replica.Servers, "/instances?consistency=linearizable"))
	for _, server := range fleet.Instances {
		if server.ID == c.serverID {
			return true, server.EventID == c.operationID, err
		}
	}
	return false, false, err
}
