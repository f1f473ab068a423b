package simworker

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// beginSync starts a full sync, unless one is running or has ended since the heartbeat was sent. The controller repeats
// its command until a sync starts, so a slow response can carry a stale command. LMCache needs no such check, because
// its syncs last for seconds.
func (w *Worker) beginSync(ctx context.Context, syncsAtHeartbeat uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.syncing || w.stats.Syncs != syncsAtHeartbeat {
		return
	}
	w.syncing = true
	w.group.Go(func() error {
		good := w.fullSync(ctx)
		w.mu.Lock()
		defer w.mu.Unlock()
		w.syncing = false
		w.stats.Syncs++
		if good {
			w.stats.SyncsGood++
		}
		return nil
	})
}

// fullSync sends everything that the CPU cache holds, as LMCache's full_sync_sender does,
// and reports whether the controller let the worker unfreeze. It is owned by the Worker and
// ends with ctx at the latest.
func (w *Worker) fullSync(ctx context.Context) bool {
	o := w.opts.Sync
	if !backoff.Sleep(ctx, w.randomDelay(o.Delay)) {
		return false
	}
	w.freeze(true)
	defer w.freeze(false)
	keys := w.store.keys(LocalCPU)
	batches := splitBatches(keys, o.BatchKeys)
	id := w.syncID()
	if !w.startSync(ctx, id, len(keys), len(batches)) {
		return false
	}
	w.mu.Lock()
	w.outdated = !slices.Equal(keys, w.store.keys(LocalCPU))
	w.mu.Unlock()
	for i := range batches {
		if o.Lose == nil || !o.Lose(i) {
			w.sendBatch(id, int64(i), batches)
		}
		if !backoff.Sleep(ctx, o.Pause) {
			return false
		}
	}
	if !o.LoseEnd {
		w.sendEnd(id, len(keys))
	}
	return w.awaitUnfreeze(ctx, id, batches, len(keys))
}

// Outdated reports whether the cache changed between the key listing and the start of the last full sync. The loss of
// such a change's events is undetectable, so the index can be wrong until the next sync.
func (w *Worker) Outdated() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.outdated
}

// startSync sends the start request until the controller accepts it.
func (w *Worker) startSync(ctx context.Context, id string, keys, batches int) bool {
	for attempt := range w.opts.Sync.Starts {
		if attempt > 0 && !backoff.Sleep(ctx, w.opts.Sync.Retry) {
			return false
		}
		m, err := w.requester.call(ctx, &lmcache.FullSyncStartMsg{InstanceID: w.opts.Instance, WorkerID: w.opts.Rank,
			Location: LocalCPU, SyncID: id, TotalKeys: int64(keys), BatchCount: int64(batches)})
		if ret, ok := m.(*lmcache.FullSyncStartRetMsg); ok && err == nil && ret.Accepted {
			return true
		}
		w.opts.Logger.Warn("full sync was not accepted", "worker", w.String(), "attempt", attempt+1, "error", err)
	}
	return false
}

// awaitUnfreeze polls the sync status until the controller lets the worker unfreeze, and resends missing batches.
func (w *Worker) awaitUnfreeze(ctx context.Context, id string, batches [][]lmcache.Key, keys int) bool {
	resends := 0
	for range w.opts.Sync.Polls {
		if !backoff.Sleep(ctx, w.opts.Sync.Poll) {
			return false
		}
		m, err := w.requester.call(ctx,
			&lmcache.FullSyncStatusMsg{InstanceID: w.opts.Instance, WorkerID: w.opts.Rank, SyncID: id})
		ret, ok := m.(*lmcache.FullSyncStatusRetMsg)
		switch {
		case err != nil || !ok:
			continue
		case ret.CanExitFreeze:
			return true
		case len(ret.MissingBatches) > 0 && resends < w.opts.Sync.Resends:
			resends++
			for _, i := range ret.MissingBatches {
				w.sendBatch(id, i, batches)
			}
			w.sendEnd(id, keys)
		}
	}
	return false
}

// sendBatch queues one batch; if the number is out of range, an empty one.
func (w *Worker) sendBatch(id string, i int64, batches [][]lmcache.Key) {
	m := &lmcache.FullSyncBatchMsg{InstanceID: w.opts.Instance, WorkerID: w.opts.Rank, Location: LocalCPU, SyncID: id,
		BatchID: i}
	if i >= 0 && i < int64(len(batches)) {
		m.Keys = batches[i]
	}
	w.send.message(m)
}

func (w *Worker) sendEnd(id string, keys int) {
	w.send.message(&lmcache.FullSyncEndMsg{InstanceID: w.opts.Instance, WorkerID: w.opts.Rank, Location: LocalCPU,
		SyncID: id, ActualTotalKeys: int64(keys)})
}

func (w *Worker) freeze(on bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.frozen = on
}

func (w *Worker) syncID() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return fmt.Sprintf("%s_%d_%08x", w.opts.Instance, w.opts.Rank, w.rng.Uint32())
}

// randomDelay returns a random duration below limit.
func (w *Worker) randomDelay(limit time.Duration) time.Duration {
	if limit <= 0 {
		return 0
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return time.Duration(w.rng.Int64N(int64(limit)))
}

// splitBatches splits keys into batches of up to size keys; without keys, there is one empty batch.
func splitBatches(keys []lmcache.Key, size int) [][]lmcache.Key {
	var batches [][]lmcache.Key
	for len(keys) > size {
		batches = append(batches, keys[:size])
		keys = keys[size:]
	}
	return append(batches, keys)
}
