package ingest

import (
	"context"

	"github.com/kvctrl/kvctrl/cluster"
)

// Deprecated: Use LivenessOptions.
type LeaseOptions = LivenessOptions

// Deprecated: Use LivenessTask.
func LeaseTask(o LivenessOptions) cluster.LeaderTask { return LivenessTask(o) }

// forwardingLog adapts the deprecated Options.Log to Options.Submitter.
type forwardingLog struct{ log Log }

func (l forwardingLog) Submit(ctx context.Context, entry []byte) (cluster.Applied, error) {
	return l.log.Propose(ctx, entry)
}
