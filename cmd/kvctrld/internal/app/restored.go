package app

import (
	"context"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// contactPollInterval is how often a restored cluster checks whether an MP server has registered.
const contactPollInterval = 100 * time.Millisecond

// restoreState is the part of *directory.Directory that afterFirstContact uses.
type restoreState interface {
	AwaitingContact() bool
}

// afterFirstContact delays the task that connects to routers until an MP server has registered with a
// restored cluster. A trial copy with the production settings thus never publishes to production routers.
func afterFirstContact(d restoreState, log hclog.Logger, task cluster.LeaderTask) cluster.LeaderTask {
	return cluster.LeaderTask{Name: task.Name, Pause: task.Pause, Run: func(ctx context.Context, term uint64) error {
		if d.AwaitingContact() {
			log.Info("not connecting to routers until an MP server registers with the restored cluster")
		}
		for d.AwaitingContact() {
			if !backoff.Sleep(ctx, contactPollInterval) {
				return nil
			}
		}
		return task.Run(ctx, term)
	}}
}
