//go:build !nosim

package cluster_test

import (
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

// jobDeadline is how long a job may take, including the faults.
const jobDeadline = 15 * time.Minute

// jobOperator starts moves, drains and warm-ups, and follows each job to its end.
type jobOperator struct {
	s      *jobScenario
	jobs   sync.WaitGroup
	lastID atomic.Int64
	drains atomic.Int64 // in progress
	// restoreEpoch is incremented before and after each restore, so it is odd during one. A restore replaces all jobs.
	restoreEpoch atomic.Int64
}

// jobStatus has the fields of GET /events/{id} and GET /cache/moves/{id}.
type jobStatus struct {
	Status      string
	CopiedBytes int64 `json:"copied_bytes"`
	Phase       string
	Loaded      int64
	Deleted     int64
}

func (j jobStatus) ended() bool { return j.Status != "pending" && j.Status != "running" }

// behind reports whether the job shows less progress than it did earlier.
func (j jobStatus) behind(earlier jobStatus) bool {
	hasLeftDeletePhase := earlier.Phase == "delete" && j.Phase != "delete"
	isPendingAgain := earlier.Status == "running" && j.Status == "pending"
	return j.CopiedBytes < earlier.CopiedBytes || j.Loaded < earlier.Loaded || j.Deleted < earlier.Deleted ||
		hasLeftDeletePhase || isPendingAgain
}

// startJob starts a random job in the background.
func (o *jobOperator) startJob() {
	slot := o.s.fleet.randomSlot()
	switch n := o.s.rand.IntN(10); {
	case n < 6:
		o.jobs.Go(func() { o.randomMove(slot) })
	case n < 9:
		o.jobs.Go(func() { o.drain(slot) })
	default:
		o.jobs.Go(func() { o.warm(slot) })
	}
}

func (o *jobOperator) newID(kind string) string { return fmt.Sprint(kind, "-", o.lastID.Add(1)) }

// randomMove moves a prompt that the source has. Some moves run into one of the known hazards.
func (o *jobOperator) randomMove(source *serverSlot) {
	fleet := o.s.fleet
	target := fleet.slots[(source.index+1+o.s.rand.IntN(fleetSize-1))%fleetSize]
	p, ok := fleet.promptInL1(source)
	if !ok || target.restarting.Load() {
		return
	}
	switch o.s.rand.IntN(10) {
	case 0, 1: // The target has a temporary copy.
		fleet.holdRequest(target, p)
		time.Sleep(o.s.duration(0, 2*time.Second))
	case 2: // The directory lists a copy that the target has evicted.
		fleet.server(target).Engine(p.model).Store(p.tokens)
		o.s.tracef("%s stores %s", target.id, p.name)
		time.Sleep(2 * time.Second)
		fleet.evictSilently(target, p)
		time.Sleep(o.s.duration(0, 2*raceWindow))
	case 3: // Another move goes in the opposite direction.
		fleet.server(target).Engine(p.model).Store(p.tokens)
		o.s.tracef("%s stores %s", target.id, p.name)
		o.jobs.Go(func() { o.move(target, source, p) })
		time.Sleep(o.s.duration(0, 2*time.Second))
	}
	o.move(source, target, p)
}

func (o *jobOperator) move(source, target *serverSlot, p prompt) {
	id := o.newID("move")
	o.s.tracef("%s: %s from %s to %s", id, p.name, source.id, target.id)
	o.runJob("move", id, "/cache/moves", "/cache/moves/", map[string]any{
		"source_instance_id": source.id,
		"target_instance_id": target.id,
		"model_name":         p.model,
		"token_ids":          p.tokens,
		"timeout_seconds":    30,
	})
}

func (o *jobOperator) warm(slot *serverSlot) {
	id := o.newID("warm-up")
	o.s.tracef("%s: %s", id, slot.id)
	status, ok := o.runJob("warm-up", id, "/instances/"+slot.id+"/warm", "/events/", map[string]any{})
	if ok && status.CopiedBytes > 0 {
		o.s.counters.add("warm-ups that copied chunks", 1)
	}
}

// drain drains a server. Afterwards the server is either restarted and warmed up, or returned to service.
func (o *jobOperator) drain(slot *serverSlot) {
	concurrent := o.drains.Add(1)
	defer o.drains.Add(-1)
	if concurrent > 2 || !slot.draining.CompareAndSwap(false, true) {
		return
	}
	fleet := o.s.fleet
	// Sometimes another server is reading one of the server's prompts, and so has a temporary copy.
	reader := fleet.randomSlot()
	if p, ok := fleet.promptInL1(slot); ok && o.s.oneIn(2) && !reader.restarting.Load() {
		fleet.holdRequest(reader, p)
		time.Sleep(o.s.duration(0, 2*time.Second))
	}

	id := o.newID("drain")
	o.s.tracef("%s: %s", id, slot.id)
	path := "/instances/" + slot.id + "/drain"
	request := map[string]any{}
	if o.s.oneIn(2) {
		request["max_bytes_per_second"] = 2 * fleetChunkBytes
	}
	if status, ok := o.runJob("drain", id, path, "/events/", request); ok && status.CopiedBytes > 0 {
		o.s.counters.add("drains that copied chunks", 1)
	}

	upgrade := o.s.oneIn(2)
	if upgrade {
		fleet.restart(slot, true, time.Second)
	} else {
		response, _ := o.s.replicas.retry(http.MethodDelete, path, nil, nil)
		o.s.tracef("%s: returning %s to service: %s", id, slot.id, response)
	}
	slot.draining.Store(false)
	if upgrade {
		o.warm(slot)
	}
}

// runJob submits a job and polls it until it has ended. ok is false if the job was rejected, or if a restore has
// replaced the state in the meantime.
func (o *jobOperator) runJob(kind, id, submitPath, statusPrefix string, request map[string]any,
) (final jobStatus, ok bool) {
	epoch := o.restoreEpoch.Load()
	restored := func() bool { return epoch%2 == 1 || o.restoreEpoch.Load() != epoch }
	request["event_id"] = id
	var accepted struct {
		EventID string `json:"event_id"`
	}
	response, _ := o.s.replicas.retry(http.MethodPost, submitPath, request, &accepted)
	o.s.tracef("%s: submitted: %s", id, response)
	if !response.ok() {
		o.s.counters.add(kind+" rejected", 1)
		return jobStatus{}, false
	}
	if accepted.EventID != "" {
		id = accepted.EventID // differs if the server already has such a job
	}

	firstTerm := o.leaderTerm()
	deadline := time.Now().Add(jobDeadline)
	var previous jobStatus
	for !o.s.t.Failed() {
		var status jobStatus
		response := o.s.replicas.read(statusPrefix+id, &status)
		switch {
		case restored():
			return jobStatus{}, false
		case !response.ok() || status.Status == "interrupted":
			o.s.violation("a job keeps its ID", "%s was accepted, but its status is now %s", id, response)
			return jobStatus{}, false
		case status.behind(previous):
			o.s.violation("progress never goes backwards", "%s: got %s after %+v", id, response, previous)
		case status.ended():
			o.s.tracef("%s: ended: %s", id, response)
			o.s.counters.add(kind+" "+status.Status, 1)
			if status.Status != "failed" && firstTerm != 0 && o.leaderTerm() > firstTerm {
				o.s.counters.add("jobs that succeeded under a new leader", 1)
			}
			return status, true
		case time.Now().After(deadline):
			o.s.violation("a job ends", "%s is still running after %v: %s", id, jobDeadline, response)
			return jobStatus{}, false
		}
		previous = status
		time.Sleep(o.s.duration(500*time.Millisecond, 1500*time.Millisecond))
	}
	return jobStatus{}, false
}

// leaderTerm returns the term of the current leader, or 0 if there is none.
func (o *jobOperator) leaderTerm() uint64 {
	if leader := o.s.replicas.leader(); leader != nil {
		return leader.Node.Term()
	}
	return 0
}
