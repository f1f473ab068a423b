package ingest

import "github.com/kvctrl/kvctrl/cluster"

// Deprecated: Use LivenessOptions.
type LeaseOptions = LivenessOptions

// Deprecated: Use LivenessTask.
func LeaseTask(o LivenessOptions) cluster.LeaderTask { return LivenessTask(o) }
