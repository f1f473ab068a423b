package servers

import (
	"context"
	"fmt"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/registry"
)

// StartPurge starts a purge with the given ID. If an equal one is running, it returns the ID of that one instead.
//
// Errors: lifecycle.ErrBusy, and those of the log.
func (c *Commander) StartPurge(ctx context.Context, id string, spec purge.Spec) (string, error) {
	running := 0
	for _, job := range c.opts.Directory.ActiveJobs() {
		if job.Kind != registry.CommandPurge {
			continue
		}
		running++
		if job.Purge == spec {
			return job.ID, nil
		}
	}
	if running >= purge.MaxRunning {
		return "", fmt.Errorf("the purge was not started because %d purges are running: %w", running, lifecycle.ErrBusy)
	}
	job := directory.Job{ID: id, Kind: registry.CommandPurge, Created: c.jobs.timestamp(), Purge: spec}
	return id, c.jobs.create(ctx, job)
}

// CancelPurge cancels a purge if it is running. What it has deleted stays deleted.
func (c *Commander) CancelPurge(ctx context.Context, id string) error {
	_, err := c.jobs.propose(ctx, mpfsm.EncodeCancelJob(id, c.jobs.timestamp()))
	return err
}
