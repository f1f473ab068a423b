package liveness

import (
	"context"
	"time"
)

// Heard records a heartbeat of a registered server.
//
// Deprecated: Use RecordHeartbeat.
func (t *Tracker) Heard(id string, of uint64) { t.RecordHeartbeat(id, of) }

// Silence returns the time since the last heartbeat of each registration.
//
// Deprecated: Use HeartbeatAges.
func (t *Tracker) Silence(ctx context.Context) (map[uint64]time.Duration, error) {
	return t.HeartbeatAges(ctx)
}
