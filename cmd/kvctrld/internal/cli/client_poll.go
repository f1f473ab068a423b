package cli

import (
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// This file waits for asynchronous operations on MP servers.

// operationPollInterval is how often a command requests the status of a prefetch or a move.
const operationPollInterval = 100 * time.Millisecond

// awaitOperation polls the status route of a prefetch or a move until the status is no longer "pending", and returns
// the last response body.
func (c *clientCommand) awaitOperation(statusPath string) ([]byte, error) {
	var lastResponse []byte
	err := c.pollUntilDone(operationPollInterval, func() (done bool, err error) {
		lastResponse, err = c.get(replica.Servers, statusPath)
		operation, err := decodeResponse[struct{ Status string }](lastResponse, err)
		return operation.Status != "pending", err
	})
	return lastResponse, err
}

// pollUntilDone calls poll at the given interval until poll reports done or the command is interrupted. Transient
// errors, as during a failover, are retried until no poll has succeeded for --timeout. Other errors end the polling.
func (c *clientCommand) pollUntilDone(interval time.Duration, poll func() (done bool, err error)) error {
	ctx := c.Context()
	lastSuccess := time.Now()
	for {
		done, err := poll()
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err == nil && done:
			return nil
		case err == nil:
			lastSuccess = time.Now()
		case !isTransientError(err) || time.Since(lastSuccess) > c.client.idleTimeout:
			return err
		}
		if !backoff.Sleep(ctx, interval) {
			return ctx.Err()
		}
	}
}
