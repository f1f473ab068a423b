package agent

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"runtime/debug"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// scanRetry spaces the scans after one has failed, or has found no evidence that the directory is the server's.
var scanRetry = backoff.Exponential{Initial: time.Second, Max: 5 * time.Minute}

// deleteTimeout limits a delete request to the MP server.
const deleteTimeout = 15 * time.Second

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

// scanner is the state of a disk's goroutine.
type scanner struct {
	*disk
	sidecar *diskscan.Sidecar
	// poller sends the requests between scans, which are not retried.
	poller    diskscan.Client
	onBlocked func()

	// path leads to the directory of the latest scan, and watch follows it. watch is nil until a path is known.
	path  string
	watch *diskscan.Watch

	replaced, emptied, incomplete trigger
}

// watchDisk scans a disk until ctx ends.
func (a *Agent) watchDisk(ctx context.Context, d *disk) {
	if !a.claim(ctx, d) {
		return
	}
	defer a.release(d)
	s := a.newScanner(ctx, d)
	for retries := 0; ctx.Err() == nil; {
		d.watchdog.begin(s.onBlocked)
		result, err := runScan(ctx, s.sidecar)
		d.watchdog.end()
		if ctx.Err() != nil {
			return
		}
		a.recordScan(d, result, err)
		debug.FreeOSMemory()

		delay := a.opts.ScanInterval - rand.N(a.opts.ScanInterval/10) // Agents that start together drift apart.
		if err != nil || !s.sidecar.Settled() {
			retries++
			delay = min(delay, scanRetry.Delay(retries))
		} else {
			retries = 0
		}
		if hasChanged := s.awaitNextScan(ctx, delay); hasChanged {
			retries = 0
		}
	}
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

// newScanner connects a disk's scans to the cluster and the file system.
func (a *Agent) newScanner(ctx context.Context, d *disk) *scanner {
	s := &scanner{disk: d, onBlocked: func() {
		a.logger.Warn("the scan of the MP server's disk hangs", "server", d.server.ID, "directory", d.basePath)
	}}
	cluster := a.newClusterClient(d.credentials)
	s.poller = diskscan.Client{
		Instance: d.server.ID, Adapter: d.adapter,
		Send: func(call diskscan.Call) ([]byte, error) {
			defer d.watchdog.pause()()
			return cluster.send(ctx, call)
		},
	}
	client := diskscan.Client{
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
	}
	deleteKeys := func(keys []chunks.Key) error { return a.deleteFromDisk(ctx, d, keys) }
	s.sidecar = &diskscan.Sidecar{
		Scan: diskscan.Scan{
			Cluster: client, Instance: d.server.ID, Locate: s.locate, Delete: deleteKeys,
			Now:   time.Now,
			Sleep: func(delay time.Duration) { backoff.Sleep(ctx, max(backoff.Jitter(delay), time.Millisecond)) },
		},
		Open: func() (_ diskscan.Directory, err error) {
			if s.path, err = diskscan.ResolveBasePath(d.basePath, d.server.IP, d.server.HTTPPort); err != nil {
				return nil, err
			}
			s.watch = diskscan.NewWatch(s.path)
			return a.openDirectory(s.path)
		},
		Adapter: d.adapter, Purges: s.poller,
	}
	return s
}

// locate compares the scanned directory with the server's, and probes it if /proc cannot tell.
func (s *scanner) locate(target diskscan.Target) diskscan.Location {
	location := diskscan.Locate(s.path, target)
	isUncertain := location == diskscan.SamePath || location == diskscan.UnknownLocation
	isSameServer := target.IP == s.server.IP && target.HTTPPort == s.server.HTTPPort
	if isUncertain && isSameServer && diskscan.Probe(s.path, s.sidecar.Scan.Delete) {
		return diskscan.SameDirectory
	}
	return location
}

// deleteFromDisk asks a server to delete keys from one disk. It bypasses the leader's check of pins, so it is only for
// files without data.
func (a *Agent) deleteFromDisk(ctx context.Context, d *disk, keys []chunks.Key) error {
	defer d.watchdog.pause()()
	ctx, cancel := context.WithTimeout(ctx, deleteTimeout)
	defer cancel()
	type objectKey struct {
		diskscan.Family
		Hash diskscan.Hash `json:"chunk_hash_hex"`
	}
	objects := make([]objectKey, len(keys))
	for i, key := range keys {
		objects[i] = objectKey{Family: diskscan.FamilyOf(key), Hash: key.Hash}
	}
	_, err := send(ctx, a.toServers, "http://"+d.address, d.credentials, diskscan.Call{
		Method: http.MethodDelete, Path: "/cache/objects",
		Body: map[string]any{"tier": "l2", "adapter": d.adapter, "keys": objects},
	})
	if err != nil {
		a.logger.Debug("cannot delete empty files through the MP server", "server", d.server.ID, "error", err)
	}
	return err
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
	d.failure = failure{}
	d.scannedAt = time.Now()
	d.files = result.Files
	a.mu.Unlock()

	log := a.logger.Debug
	if isNews {
		log = a.logger.Info
	}
	log("scanned the MP server's disk", append(fields, "files", result.Files, "added", result.Added,
		"removed", result.Removed, "confirmed", result.Confirmed)...)
	if result.DeletedEmpty > 0 {
		a.logger.Info("deleted empty chunk files through the MP server",
			append(fields, "files", result.DeletedEmpty)...)
	}
	if result.Leftovers > 0 && isNews {
		a.logger.Warn("limits and purges cannot reach some files of the disk; delete them by hand",
			append(fields, "files", result.Leftovers, "example", result.Leftover)...)
	}
}
