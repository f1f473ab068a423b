package ingest

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// statusWaitTimeout limits how long a sync status request waits for the worker's earlier PUSH messages to be committed.
// After the timeout, the response uses the local state, and the worker polls again in 5 s.
const statusWaitTimeout = 2 * time.Second

// syncStart handles a request to start a full sync. It responds once the committed entry has accepted or rejected the
// sync.
func (s *Server) syncStart(m *lmcache.FullSyncStartMsg, from origin) responder {
	start := registry.SyncStart{Stream: stream(m.InstanceID, m.WorkerID, m.Location),
		SyncID: m.SyncID, TotalKeys: m.TotalKeys, BatchCount: m.BatchCount, At: micros(s.opts.Now())}
	s.recordContact(start.Stream.WorkerRef, start.At, false)
	refused := func(why string) lmcache.Message {
		why = "Failed to start sync: " + why
		return &lmcache.FullSyncStartRetMsg{SyncID: m.SyncID, ErrorMsg: &why}
	}
	applied := s.await(s.opts.LogPatience)
	err := s.queue.add(priorityRequest, 0, func(b *fsm.Batch) int { return b.SyncStart(start) }, applied.notify)
	if err != nil {
		s.notQueued(m, from, err)
		return respondWith(refused(err.Error()))
	}
	return func(context.Context) lmcache.Message {
		o, known := applied.wait()
		switch r := o.Result.SyncStart; {
		case !known:
			return refused("it was not committed to the replicated log within " + s.opts.LogPatience.String())
		case o.Err != nil:
			return refused(o.Err.Error())
		// The first attempt was applied but its response was lost, so read the result from the state.
		case o.Duplicate && !s.opts.State.Registry().SyncAccepted(start.Stream, start.SyncID):
			return refused("the sync was rejected or aborted")
		case !o.Duplicate && !r.Accepted:
			return refused(r.Reason)
		}
		return &lmcache.FullSyncStartRetMsg{SyncID: m.SyncID, Accepted: true}
	}
}

// syncStatus handles a request for the status of a full sync. It responds from the local state once that state includes
// the queued records. The worker polls after it has sent its batches and the end message, and its engine stays frozen
// until they are confirmed.
//
// The request also replaces a lost end message. The worker repeats that message only together with batches that are
// reported missing.
func (s *Server) syncStatus(m *lmcache.FullSyncStatusMsg) responder {
	w := worker(m.InstanceID, m.WorkerID)
	at := micros(s.opts.Now())
	s.recordContact(w, at, false)
	applied := s.await(statusWaitTimeout)
	s.queue.barrier(applied.notify)
	return func(context.Context) lmcache.Message {
		_, known := applied.wait()
		// A duplicate end record is harmless.
		if end, missing := s.opts.State.Registry().SyncAwaitsEnd(w, m.SyncID); missing {
			end.At = at
			put := func(b *fsm.Batch) int { return b.SyncEnd(end) }
			err := s.queue.add(priorityRequest, 0, put, applied.notify)
			if err == nil && known {
				applied.wait()
			}
		}
		st := s.opts.State.Registry().SyncStatus(w, m.SyncID, micros(s.opts.Now()))
		return &lmcache.FullSyncStatusRetMsg{SyncID: m.SyncID, IsComplete: st.Complete, GlobalProgress: st.Progress,
			CanExitFreeze: st.CanExitFreeze, MissingBatches: st.MissingBatches}
	}
}

const (
	pathSyncSlot = "/ingest/sync-slot"

	// maxSlotRequests limits the heartbeats that wait for a sync slot response from the leader, because these requests
	// share connections with log entries. Any further heartbeat gets a response without a command, and the worker's
	// next heartbeat tries again.
	maxSlotRequests = 2
)

// slotRequest is a follower's request to the leader for a full sync slot, on behalf of a worker that needs a sync.
type slotRequest struct {
	Instance string `json:"instance"`
	Worker   int64  `json:"worker"`
}

// slotResponse is the leader's response to a slotRequest.
type slotResponse struct {
	Granted bool   `json:"granted"`
	Reason  string `json:"reason,omitempty"` // if granted: the reason to give to the worker
}

// heartbeatCommands returns the commands for the response to a worker's heartbeat: a full sync, if the worker needs one
// and the leader grants a slot.
func (s *Server) heartbeatCommands(ctx context.Context, w registry.WorkerRef) []lmcache.HeartbeatCommand {
	if _, wanted := s.opts.State.Registry().SyncWanted(w); !wanted {
		return nil
	}
	slot := s.requestSlot(ctx, w)
	if !slot.Granted {
		return nil
	}
	s.stats.count(func(n *Stats) { n.SyncsRequested++ })
	return []lmcache.HeartbeatCommand{{CommandType: "full_sync", Reason: &slot.Reason}}
}

// grantSlot decides for the whole cluster whether a worker may start a full sync now. It runs only on the leader.
func (s *Server) grantSlot(w registry.WorkerRef) slotResponse {
	s.updateSlotTerm()
	owed, wanted := s.slots.pendingSync(w)
	if !wanted { // A follower with a stale state can request a slot for a worker that needs no sync.
		return slotResponse{}
	}
	granted := s.slots.tryGrant(w, owed, s.opts.Now())
	if !granted {
		return slotResponse{}
	}
	return slotResponse{Granted: true, Reason: owed.Reason}
}

// updateSlotTerm informs the sync slots of a new term in which this replica is the leader.
func (s *Server) updateSlotTerm() {
	if s.opts.Leader.IsLeader() && len(s.opts.State.Registry().Members()) > 1 {
		s.slots.beginTerm(s.opts.Leader.Term(), s.opts.Now())
	}
}

// handleSlotRequest handles another replica's slotRequest on the leader.
func (s *Server) handleSlotRequest(body []byte) ([]byte, error) {
	var q slotRequest
	if err := json.Unmarshal(body, &q); err != nil {
		return nil, fmt.Errorf("request for a sync slot: %w", err)
	}
	if q.Instance == "" || len(q.Instance) > fsm.MaxName {
		return nil, fmt.Errorf("request for a sync slot for an instance whose name has %d bytes: want 1 to %d",
			len(q.Instance), fsm.MaxName)
	}
	return json.Marshal(s.grantSlot(worker(q.Instance, q.Worker)))
}

// requestSlot requests a sync slot from the leader, which may be this replica. If the leader does not respond, no slot
// is granted.
func (s *Server) requestSlot(ctx context.Context, w registry.WorkerRef) (slot slotResponse) {
	if s.opts.Leader.IsLeader() {
		return s.grantSlot(w)
	}
	select {
	case s.slotRequests <- struct{}{}:
		defer func() { <-s.slotRequests }()
	default:
		return slot
	}
	question, err := json.Marshal(slotRequest{w.Instance, w.Worker})
	if err == nil {
		question, err = leaderrpc.Call(ctx, s.opts.Leader, pathSyncSlot, question, s.handleSlotRequest)
	}
	if err == nil {
		err = json.Unmarshal(question, &slot)
	}
	if err != nil {
		s.stats.count(func(n *Stats) { n.SlotsUnanswered++ })
		s.workerLogger(w).Debug("cannot request a sync slot from the leader; "+
			"the full sync of the worker's cache keys is delayed",
			"error", err)
		return slotResponse{}
	}
	return slot
}
