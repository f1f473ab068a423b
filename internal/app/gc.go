package app

import (
	"context"
	"os"
	"runtime/debug"
	"runtime/metrics"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	defaultGCPercent = 100
	minGCPercent     = 50
	// gcHeadroom is the amount of garbage that a large heap may accumulate between collections, unless
	// minGCPercent allows more.
	gcHeadroom     = 256 << 20
	gcTuneInterval = 5 * time.Second
)

// tuneGC lowers the garbage collector's target as the live heap grows, until ctx ends. A large heap consists almost
// entirely of long-lived indexes, and Go's default would reserve the same amount again for garbage. Setting GOGC in the
// environment disables the tuning.
func tuneGC(ctx context.Context) error {
	sample := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	current, enabled := defaultGCPercent, os.Getenv("GOGC") == ""
	for backoff.Sleep(ctx, gcTuneInterval) {
		metrics.Read(sample)
		if percent := gcPercentFor(sample[0].Value.Uint64()); enabled && percent != current {
			debug.SetGCPercent(percent)
			current = percent
		}
	}
	return nil
}

func gcPercentFor(liveBytes uint64) int {
	return int(min(max(100*gcHeadroom/max(liveBytes, 1), minGCPercent), defaultGCPercent))
}
