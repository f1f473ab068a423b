package jobs

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2adapter"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

const (
	// purgePageKeys is the number of keys that one pass deletes. All storages get an equal share, but at least
	// minPurgeShare.
	purgePageKeys = 1 << 18
	minPurgeShare = 1 << 10
	// purgeReportWait is how long a pass waits for the reports of its deletes before the next pass repeats them.
	purgeReportWait = 2 * directory.ReportLag
	// purgeRetryDelay is the pause after a pass that has deleted nothing.
	purgeRetryDelay = time.Second
	// lockPatience is how long a forced purge lets engines finish with locked keys. Deleting such a key frees memory
	// that a request is still reading.
	lockPatience = 15 * time.Second
	// silencePatience is how long a forced purge repeats unreported deletes in a store that cannot be inspected. In a
	// shared pool, it tries other servers meanwhile.
	silencePatience = 20 * time.Second
)

// purgedStorage is what a purge has learned about one L1 or one L2 pool.
type purgedStorage struct {
	// obstacle is the reason why the latest pass left keys, or empty. lastError is the error behind it.
	obstacle, lastError string
	// lockedSince is when the server began to skip keys, or zero.
	lockedSince time.Time
	// silentSince is when a repeated L2 delete first went unreported, or zero.
	silentSince time.Time
	// overdue holds the keys that the latest pass deleted without getting their reports. The value is true if the
	// adapter reported other deletes of that pass.
	overdue map[chunks.Name]bool
	// presumedGone holds the L2 keys that leave the index without a report after their next delete.
	presumedGone map[chunks.Name]bool
	// skip is the number of keys that the next page passes over, so that keys that stay do not hold up the others.
	skip int64
	// markedByPurge is true if the pool needs a listing only because the purge has removed unconfirmed keys.
	markedByPurge bool
}

// storageOf returns the holder without the fields that differ within one storage.
func storageOf(h chunks.Holder) chunks.Holder {
	h.Incarnation = 0
	if h.Shared {
		h.Instance = ""
	}
	return h
}

func (p *purger) storage(storage chunks.Holder) *purgedStorage {
	if p.storages[storage] == nil {
		p.storages[storage] = &purgedStorage{}
	}
	return p.storages[storage]
}

// purgeRequest is the delete of one holder's keys through one server.
type purgeRequest struct {
	holder chunks.Holder
	server directory.Server
	keys   []chunks.Key
	// unreported holds the deleted keys that the index still lists.
	unreported []chunks.Key
}

func (q *purgeRequest) adapter() l2adapter.Adapter {
	return l2adapter.Adapter{Server: q.server.ID, Backend: q.holder.Backend}
}

// deletePage deletes a page of the keys in the given storages, and waits for the reports. A forced purge first
// releases the matching pins.
func (p *purger) deletePage(t *plan.Task, left []chunks.Usage, pins int64) error {
	if pins > 0 && p.spec.Force {
		if err := p.apply(t, directory.PurgeStep{ReleasePins: true}); err != nil {
			return err
		}
	}
	requests := p.selectPage(left)
	if err := plan.TryEach(t, requests, len(requests), p.send); err != nil {
		return err
	}
	return p.confirmPage(t, requests)
}

// selectPage returns the requests of one pass.
func (p *purger) selectPage(left []chunks.Usage) (requests []*purgeRequest) {
	share := max(int64(cmp.Or(p.PageSize, purgePageKeys)/max(len(left), 1)), minPurgeShare)
	// By storage, the number of keys that the walk has yet to take, and to pass over before that.
	wanted := map[chunks.Holder]int64{}
	skipped := map[chunks.Holder]int64{}
	for _, usage := range left {
		s := p.storage(usage.Holder)
		if !CanDeleteFrom(p.Directory, usage.Holder) {
			s.obstacle = purge.ServerUnreachable
			s.lastError = "no registered MP server has this storage"
			continue
		}
		if s.skip >= usage.Keys || usage.Keys <= share {
			s.skip = 0
		}
		wanted[usage.Holder] = min(usage.Keys-s.skip, share)
		skipped[usage.Holder] = s.skip
		s.obstacle = ""
		s.lastError = ""
	}
	if len(wanted) == 0 {
		return nil
	}

	byHolder := map[chunks.Holder]*purgeRequest{} // nil for a holder that no server can reach
	p.Directory.Chunks().WalkIn(p.spec.Matches, func(holder *chunks.Holder, key chunks.Key) bool {
		storage := storageOf(*holder)
		if wanted[storage] == 0 {
			return true
		}
		if skipped[storage] > 0 {
			skipped[storage]--
			return true
		}
		if p.Directory.Pinned(key) > 0 {
			p.storage(storage).obstacle = purge.Pinned
			return true
		}
		q, seen := byHolder[*holder]
		if !seen {
			if server, reachable := p.deleter(*holder); reachable {
				q = &purgeRequest{holder: *holder, server: server}
				requests = append(requests, q)
			} else {
				p.storage(storage).obstacle = purge.ServerUnreachable
			}
			byHolder[*holder] = q
		}
		if q == nil {
			return true
		}
		key.Hash = bytes.Clone(key.Hash)
		q.keys = append(q.keys, key)
		wanted[storage]--
		if wanted[storage] == 0 {
			delete(wanted, storage)
		}
		return len(wanted) > 0
	})
	return requests
}

// CanDeleteFrom reports whether a registered server has access to a storage.
func CanDeleteFrom(d Directory, storage chunks.Holder) bool {
	if storage.Tier == chunks.L2 && storage.Shared {
		return len(d.MountingServers(directory.PoolOf(&storage))) > 0
	}
	server, registered := d.Server(storage.Instance)
	return storage.Shared || (registered && !server.Unverified())
}

// deleter returns the server through which a holder's keys are deleted. In a shared pool, that is the server that
// stored them (see l2adapter.Adapter), or if its requests fail, the one whose last failure is oldest.
func (p *purger) deleter(h chunks.Holder) (directory.Server, bool) {
	pool := directory.PoolOf(&h)
	if h.Tier == chunks.L1 || !h.Shared {
		server, registered := p.Directory.Server(h.Instance)
		// A server can mount a pool that its deletes do not reach, such as that of a second adapter of the same type.
		outOfReach := h.Tier == chunks.L2 && len(p.Directory.MountingServers(pool)) > len(p.serversOf(pool))
		return server, registered && !server.Unverified() && !outOfReach
	}
	candidates := p.serversOf(pool)
	if len(candidates) == 0 {
		return directory.Server{}, false
	}
	if i := slices.IndexFunc(candidates, func(s directory.Server) bool { return s.ID == h.Instance }); i > 0 {
		candidates[0], candidates[i] = candidates[i], candidates[0]
	}
	failedAt := func(s directory.Server) time.Time {
		return p.failedAt[l2adapter.Adapter{Server: s.ID, Backend: h.Backend}]
	}
	return slices.MinFunc(candidates, func(a, b directory.Server) int { return failedAt(a).Compare(failedAt(b)) }), true
}

// send sends a request through the gate, and records what its response proves.
func (p *purger) send(t *plan.Task, q *purgeRequest) error {
	s := p.storage(storageOf(q.holder))
	adapter := q.adapter()
	decide := func() (plan.Deletion, error) {
		if _, running := p.record.Load(); !running {
			return plan.Deletion{}, errJobEnded
		}
		q.keys = slices.DeleteFunc(q.keys, func(key chunks.Key) bool { return p.Directory.Pinned(key) > 0 })
		deletion := plan.Deletion{Keys: q.keys, Tier: q.holder.Tier.String()}
		if q.holder.Tier == chunks.L1 {
			lockedTooLong := !s.lockedSince.IsZero() && p.Since(s.lockedSince) >= lockPatience
			deletion.Force = new(p.spec.Force && lockedTooLong)
		} else if !slices.Equal(p.Directory.Adapters(adapter.Server), []string{topology.Type(adapter.Backend)}) {
			// Name the adapter unless it is the server's only one. A server that has dropped it then refuses.
			deletion.Adapter = topology.Type(adapter.Backend)
		}
		return deletion, nil
	}
	action := &plan.Delete{Server: q.server}
	t.Delete(action, decide)
	p.lastDeleteAt = p.Now()
	switch failure := plan.FailureOf(action.Err); {
	case action.Err != nil:
		p.failedAt[adapter] = p.Now()
		s.obstacle = purge.ServerUnreachable
		s.lastError = action.Err.Error()
		if failure == plan.Rejected || failure == plan.BadResponse {
			s.obstacle = purge.DeleteFailed
		} else if plan.IsPaused(action.Err) {
			s.obstacle = purge.DeletesPaused
		}
	case len(q.keys) == 0: // All have been pinned meanwhile.
	case q.holder.Tier == chunks.L1:
		return p.deletedFromL1(t, q, s, action)
	case action.Deleted < int64(len(q.keys)):
		p.failedAt[adapter] = p.Now()
		s.obstacle = purge.DeleteFailed
		s.lastError = "the server does not have this L2 adapter"
	default:
		return p.deletedFromL2(t, q, s)
	}
	return nil
}

// deletedFromL1 handles a response, whose counts are exact for L1.
func (p *purger) deletedFromL1(t *plan.Task, q *purgeRequest, s *purgedStorage, response *plan.Delete) error {
	switch {
	case response.Skipped > 0:
		s.obstacle = purge.Locked
		if s.lockedSince.IsZero() {
			s.lockedSince = p.Now()
		}
	case response.Deleted > 0:
		s.lockedSince = time.Time{}
		q.unreported = q.keys
	case len(s.overdue) > 0: // The server has none of the keys, and its delete events are overdue.
		p.lostDeletes[q.server.ID] = true
		s.overdue = nil
		return p.removeFromIndex(t, q.holder, q.keys)
	default:
		q.unreported = q.keys
	}
	return nil
}
