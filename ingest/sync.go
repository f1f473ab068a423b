package ingest

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/leaderrpc"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// statusWait is how long a sync status request waits for what the worker sent before it
// on PUSH. If the log does not answer in time, the local state does; the worker asks again
// in 5 s.
const statusWait = 2 * time.Second

// syncStart answers once the log says whether the sync may begin.
func (s *Server) syncStart(m *lmcache.FullSyncStartMsg, from origin) answer {
	start := registry.SyncStart{Stream: stream(m.InstanceID, m.WorkerID, m.Location),
		SyncID: m.SyncID, TotalKeys: m.TotalKeys, BatchCount: m.BatchCount, At: micros(s.opts.Now())}
	s.heardFrom(start.Stream.WorkerRef, start.At, false)
	refused := func(why string) lmcache.Message {
		why = "Failed to start sync: " + why
		return &lmcache.FullSyncStartRetMsg{SyncID: m.SyncID, ErrorMsg: &why}
	}
	applied := s.await(s.opts.LogPatience)
	err := s.queue.add(asRequest, 0, func(b *fsm.Batch) int { return b.SyncStart(start) }, applied.tell)
	if err != nil {
		s.notQueued(m, from, err)
		return atOnce(refused(err.Error()))
	}
	return func(context.Context) lmcache.Message {
		o, known := applied.wait()
		switch r := o.Result.SyncStart; {
		case !known:
			return refused("it was not committed to the replicated log within " + s.opts.LogPatience.String())
		case o.Err != nil:
			return refused(o.Err.Error())
		// The first attempt was applied and its answer lost; the state shows which it was.
		case o.Duplicate && !s.opts.State.Registry().SyncAccepted(start.Stream, start.SyncID):
			return refused("the sync was rejected or aborted")
		case !o.Duplicate && !r.Accepted:
			return refused(r.Reason)
		}
		return &lmcache.FullSyncStartRetMsg{SyncID: m.SyncID, Accepted: true}
	}
}

// syncStatus answers from the local state once that includes what is in the queue. The
// worker asks after it has sent its batches and the end message, and its engine stays
// frozen until it learns that they have arrived.
//
// The request also stands in for an end message that was lost: if only that is missing, the
// worker never repeats it, because it does so only together with batches that are reported
// missing.
func (s *Server) syncStatus(m *lmcache.FullSyncStatusMsg) answer {
	w := worker(m.InstanceID, m.WorkerID)
	at := micros(s.opts.Now())
	s.heardFrom(w, at, false)
	applied := s.await(statusWait)
	s.queue.barrier(applied.tell)
	return func(context.Context) lmcache.Message {
		_, known := applied.wait()
		if end, missing := s.opts.State.Registry().SyncAwaitsEnd(w, m.SyncID); missing { // one more does no harm
			end.At = at
			put := func(b *fsm.Batch) int { return b.SyncEnd(end) }
			if s.queue.add(asRequest, 0, put, applied.tell) == nil && known {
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

	// maxSlotQuestions is how many heartbeats may wait for the leader's answer. Any other is answered
	// without a command, and the worker's next one tries again. They share connections with what is on its way
	// into the log.
	maxSlotQuestions = 2
)

// slotQuestion is what a follower asks the leader on behalf of a worker that owes a full
// sync, and slotAnswer is the answer.
type slotQuestion struct {
	Instance string `json:"instance"`
	Worker   int64  `json:"worker"`
}

type slotAnswer struct {
	Granted bool   `json:"granted"`
	Reason  string `json:"reason,omitempty"` // if granted: the reason to give to the worker
}

// command returns the commands for the answer to a worker's heartbeat: a full sync, if the worker owes one
// and the leader has a slot for it.
func (s *Server) command(ctx context.Context, w registry.WorkerRef) []lmcache.HeartbeatCommand {
	if _, wanted := s.opts.State.Registry().SyncWanted(w); !wanted {
		return nil
	}
	slot := s.askSlot(ctx, w)
	if !slot.Granted {
		return nil
	}
	s.stats.count(func(n *Stats) { n.SyncsAsked++ })
	return []lmcache.HeartbeatCommand{{CommandType: "full_sync", Reason: &slot.Reason}}
}

// grant decides for the whole cluster whether a worker may sync now. Only on the leader.
func (s *Server) grant(w registry.WorkerRef) slotAnswer {
	s.noteTerm()
	owed, wanted := s.slots.owes(w)
	if !wanted || !s.slots.ask(w, owed, s.opts.Now()) { // it owes none if the follower that asks has an older state
		return slotAnswer{}
	}
	return slotAnswer{Granted: true, Reason: owed.Reason}
}

// noteTerm tells the slots when a term has begun in which this replica leads.
func (s *Server) noteTerm() {
	if s.opts.Leader.IsLeader() && len(s.opts.State.Registry().Members()) > 1 {
		s.slots.begin(s.opts.Leader.Term(), s.opts.Now())
	}
}

// answerSlot answers another replica's request for a slot. Only on the leader.
func (s *Server) answerSlot(body []byte) ([]byte, error) {
	var q slotQuestion
	if err := json.Unmarshal(body, &q); err != nil {
		return nil, fmt.Errorf("request for a sync slot: %w", err)
	}
	if q.Instance == "" || len(q.Instance) > fsm.MaxName {
		return nil, fmt.Errorf("request for a sync slot for an instance whose name has %d bytes: want 1 to %d",
			len(q.Instance), fsm.MaxName)
	}
	return json.Marshal(s.grant(worker(q.Instance, q.Worker)))
}

// askSlot asks the leader for a slot, which may be this replica. There is none if it does not answer.
func (s *Server) askSlot(ctx context.Context, w registry.WorkerRef) (slot slotAnswer) {
	if s.opts.Leader.IsLeader() {
		return s.grant(w)
	}
	select {
	case s.questions <- struct{}{}:
		defer func() { <-s.questions }()
	default:
		return slot
	}
	question, err := json.Marshal(slotQuestion{w.Instance, w.Worker})
	if err == nil {
		question, err = leaderrpc.Call(ctx, s.opts.Leader, pathSyncSlot, question, s.answerSlot)
	}
	if err == nil {
		err = json.Unmarshal(question, &slot)
	}
	if err != nil {
		s.stats.count(func(n *Stats) { n.SlotsUnanswered++ })
		s.about(w).Debug("cannot request a sync slot from the leader; "+
			"the full sync of the worker's cache keys is delayed",
			"error", err)
		return slotAnswer{}
	}
	return slot
}
