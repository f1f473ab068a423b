package agent

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"runtime/debug"
	"time"

	"github.com/kvctrl/kvctrl/internal/diskscan"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// scanRetry spaces the scans after one has failed, or has found no evidence that the directory is the server's.
var scanRetry = backoff.Exponential{Initial: time.Second, Max: 5 * time.Minute}

// startupWindow is how long after the start of a server or an agent the cluster may take to learn of its effects.
const startupWindow = time.Minute

// diskKey identifies a disk across the restarts of its server, which may change the server's ID.
type diskKey struct{ address, adapter, basePath string }

// disk is the directory of one adapter.
type disk struct {
	diskKey
	server      registration
	credentials http.Header
	done        chan struct{} // closed when the disk's goroutine has ended
	watchdog    watchdog

	// Agent.mu guards the remaining fields.
	failure   failure
	scannedAt time.Time // end of the latest successful scan
	files     int64     // chunk files that it found
}

// watchDisk scans a disk until ctx ends.
func (a *Agent) watchDisk(ctx context.Context, d *disk) {
	if !a.claim(ctx, d) {
		return
	}
	defer a.release(d)
	sidecar, target := a.newSidecar(ctx, d)
	startupEnds := time.Now().Add(startupWindow)
	for retries := 0; ctx.Err() == nil; {
		d.watchdog.begin(func() {
			a.logger.Warn("the scan of the MP server's disk hangs", "server", d.server.ID, "directory", d.basePath)
		})
		result, err := runScan(ctx, sidecar)
		d.watchdog.end()
		if ctx.Err() != nil {
			return
		}
		a.recordScan(d, result, err)
		debug.FreeOSMemory()

		delay := a.opts.ScanEvery - rand.N(a.opts.ScanEvery/10) // Agents that start together drift apart.
		if err != nil || !sidecar.Settled() {
			retries++
			delay = min(delay, scanRetry.Delay(retries))
		} else {
			retries = 0
		}
		awaitNextScan(ctx, sidecar, target, time.Now().Add(delay), startupEnds)
	}
}

// awaitNextScan returns at the time of the next scan, or earlier if one is needed. The cluster learns of a new process,
// or of the events that were lost while the agent was down, only from the server's next event. That can arrive after
// the scan and invalidate it, so it is checked until startupEnds.
func awaitNextScan(ctx context.Context, sidecar *diskscan.Sidecar, target *targetTracker, next, startupEnds time.Time) {
	for pause := time.Second; time.Now().Before(startupEnds) && pause < time.Until(next); pause *= 2 {
		if isNeeded := sidecar.Wait(ctx, pause); isNeeded || target.isOutdated() {
			return
		}
	}
	sidecar.Wait(ctx, time.Until(next))
}

// claim waits until the previous goroutine for the same disk has ended, so that a hanging mount blocks only one thread
// however often its server restarts. It returns false if ctx ends first.
func (a *Agent) claim(ctx context.Context, d *disk) bool {
	for ctx.Err() == nil {
		a.mu.Lock()
		previous := a.disks[d.diskKey]
		if previous == nil {
			a.disks[d.diskKey] = d
		}
		a.mu.Unlock()
		if previous == nil {
			return true
		}
		select {
		case <-previous.done:
		case <-ctx.Done():
		}
	}
	return false
}

func (a *Agent) release(d *disk) {
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.disks, d.diskKey)
	close(d.done)
}

// newSidecar connects a disk's scans to the cluster and the file system.
func (a *Agent) newSidecar(ctx context.Context, d *disk) (*diskscan.Sidecar, *targetTracker) {
	cluster := a.newClusterClient(d.credentials)
	purges := diskscan.Client{Send: func(call diskscan.Call) ([]byte, error) {
		defer d.watchdog.pause()()
		return cluster.send(ctx, call)
	}}
	target := &targetTracker{Client: diskscan.Client{
		Instance: d.server.ID, Adapter: d.adapter, Dir: d.basePath,
		Send: func(call diskscan.Call) ([]byte, error) {
			defer d.watchdog.pause()()
			if step, ok := call.Body.(diskscan.Request); ok && step.Step == diskscan.StepPause && ctx.Err() != nil {
				// A canceled scan gives up its turn, or other scans would wait until it times out.
				ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), scanShutdownGrace)
				defer cancel()
				return cluster.send(ctx, call)
			}
			return cluster.sendPatiently(ctx, call)
		},
	}}
	var path string
	return &diskscan.Sidecar{
		Scan: diskscan.Scan{
			Cluster: target, Instance: d.server.ID,
			Locate: func(target diskscan.Target) diskscan.Location { return diskscan.Locate(path, target) },
			Now:    time.Now,
			Sleep:  func(delay time.Duration) { backoff.Sleep(ctx, max(backoff.Jitter(delay), time.Millisecond)) },
		},
		Open: func() (_ diskscan.Directory, err error) {
			if path, err = diskscan.ResolveBasePath(d.basePath, d.server.IP, d.server.HTTPPort); err != nil {
				return nil, err
			}
			return a.openDirectory(path)
		},
		Adapter: d.adapter, Purges: purges,
	}, target
}

// runScan turns a panic into an error, because the relay must outlive a bug in a scan.
func runScan(ctx context.Context, sidecar *diskscan.Sidecar) (result diskscan.Result, err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("bug: %v\n%s", cause, debug.Stack())
		}
	}()
	return sidecar.Run(ctx)
}

// recordScan logs the outcome of a scan, and keeps it for the metrics and the report.
func (a *Agent) recordScan(d *disk, result diskscan.Result, err error) {
	fields := []any{"server", d.server.ID, "directory", d.basePath}
	if err != nil {
		if !errors.Is(err, errNotRegistered) {
			a.failedScans.Add(1)
		}
		if errors.Is(err, diskscan.ErrWrongDirectory) {
			err = fmt.Errorf("%s: %w", d.basePath, err)
		}
		a.recordFailure(&d.failure, err, "cannot scan the MP server's disk", fields...)
		return
	}
	a.completedScans.Add(1)
	a.mu.Lock()
	isNews := d.scannedAt.IsZero() || d.failure.isLasting || result.Added+result.Removed > 0
	d.failure, d.scannedAt, d.files = failure{}, time.Now(), result.Files
	a.mu.Unlock()

	log := a.logger.Debug
	if isNews {
		log = a.logger.Info
	}
	log("scanned the MP server's disk", append(fields, "files", result.Files, "added", result.Added,
		"removed", result.Removed, "confirmed", result.Confirmed)...)
	if result.Leftovers > 0 && isNews {
		a.logger.Warn("limits and purges cannot reach some files of the disk; delete them by hand",
			append(fields, "files", result.Leftovers, "example", result.Leftover)...)
	}
}

// targetTracker is a diskscan.Cluster that remembers the target of the latest scan.
type targetTracker struct {
	diskscan.Client
	scanned diskscan.Target
}

func (t *targetTracker) ReadIndex(start func(diskscan.Target), keys func(*diskscan.Group)) error {
	return t.Client.ReadIndex(func(target diskscan.Target) {
		if keys == nil { // This request begins a comparison.
			t.scanned = target
		}
		start(target)
	}, keys)
}

// isOutdated reports whether the pool needs another scan because its processes have changed or lost events.
func (t *targetTracker) isOutdated() (outdated bool) {
	_ = t.Client.ReadIndex(func(target diskscan.Target) {
		changed := target.Processes != t.scanned.Processes || target.Losses != t.scanned.Losses
		outdated = changed && target.Incomplete
	}, nil)
	return outdated
}
