package evict

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/oldest"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2adapter"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/registry"
)

// reportPollInterval is how often a retry checks whether its deletes have been reported.
const reportPollInterval = 500 * time.Millisecond

// round is the set of delete requests that one pass has selected for one reason, and the planner that sends them. The
// log records it as one operation.
type round struct {
	*plan.Agenda
	*Env
	goals       []*goal               // sorted by salt or by pool
	requests    map[string][]*request // by server ID, in the order of sending
	victimCount int
	// isRetry is true if the round repeats deletes that were not reported. Its operation then waits for the reports,
	// so that it is not listed as done although nothing is being deleted.
	isRetry bool
	// reportDeadline is the time by which all deletes should have been reported, and reports counts those that were.
	reportDeadline time.Time
	reports        map[l2adapter.Adapter]reportCount
}

// reportCount counts the deletes that an adapter has reported.
type reportCount struct{ all, probes int }

// request is one delete request to one adapter.
type request struct {
	l2adapter.Adapter
	server directory.Server
	// selected holds the planned victims, and victims those of them that have passed the gate.
	selected, victims []victim
	// Neither succeeded nor err is set if the request was not sent, unless the gate has paused deletes.
	succeeded bool
	err       error

	// sentAtClock is the directory's LRU clock at the time of sending. A key with a later use has been stored again.
	sentAtClock uint64
	// unreported holds the deleted copies that no cache event has reported yet.
	unreported []victim
	// Of the victims that get no report, assumed holds those that leave the index, and retried those that stay.
	assumed, retried []victim
}

// victim is one L2 copy of a key.
type victim struct {
	chunks.Key
	pool    directory.Pool
	size    int64
	goal    *goal
	deleter *directory.Server
	// candidate is the copy's row in table.
	table     *chunks.Table
	candidate oldest.Candidate
	// noReport is true if the server will send no cache event for the delete.
	noReport bool
	// isDoubted is true if the server's response proves nothing either.
	isDoubted bool
	// isProbe is true if the copy is deleted only to learn whether the adapter can delete.
	isProbe bool
}

// copyID identifies a copy.
type copyID struct {
	chunks.Name
	pool directory.Pool
}

func (v *victim) id() copyID { return copyID{Name: v.Name(), pool: v.pool} }

// serverIDs returns the sorted IDs of the servers that get requests.
func (r *round) serverIDs() []string { return slices.Sorted(maps.Keys(r.requests)) }

// allRequests returns the requests in the order of their servers.
func (r *round) allRequests() (all []*request) {
	for _, id := range r.serverIDs() {
		all = append(all, r.requests[id]...)
	}
	return all
}

// operation returns the action that runs the round.
func (r *round) operation() *plan.Operation {
	op := &plan.Operation{
		Kind:     registry.CommandEvict,
		Location: chunks.L2.String(),
		Servers:  r.serverIDs(),
		Size:     int64(r.victimCount),
		Planner:  r,
	}
	r.reports = map[l2adapter.Adapter]reportCount{}
	r.Agenda = plan.New(func(t *plan.Task) { op.Result = r.run(t, op.Servers) })
	return op
}

// run sends the requests to all servers concurrently, and returns the result of the operation.
func (r *round) run(t *plan.Task, servers []string) registry.EventFinish {
	outcomes := make([]registry.WorkerOutcome, len(servers))
	senders := t.NewGroup()
	for i, id := range servers {
		senders.Go(func(t *plan.Task) error {
			outcomes[i] = r.sendAll(t, id)
			return nil // One server's failure must not stop the others.
		})
	}
	_ = senders.Wait()

	r.reportDeadline = r.Now().Add(reportTimeout)
	for r.isRetry && r.awaitsReports(r.Now()) {
		t.Sleep(reportPollInterval)
	}
	return r.summarize(outcomes)
}

// sendAll sends the requests of one server in turn. After a failure, it skips the remaining ones for that adapter.
func (r *round) sendAll(t *plan.Task, server string) registry.WorkerOutcome {
	outcome := registry.WorkerOutcome{Instance: server, State: registry.EventDone}
	failed := map[l2adapter.Adapter]bool{}
	for _, q := range r.requests[server] {
		if failed[q.Adapter] {
			continue
		}
		deleted, err := r.send(t, q)
		outcome.NumTokens += deleted
		if err != nil {
			failed[q.Adapter] = true
			outcome.Error = err.Error()
			outcome.State, _ = plan.Outcome(err, outcome.NumTokens)
		}
	}
	return outcome
}

// isSpared reports whether a victim must no longer be deleted: it has been pinned, its goal no longer holds, or it has
// been used since it expired.
func (r *round) isSpared(v victim) bool {
	if !v.goal.stillHolds() || r.Directory.Pinned(v.Key) > 0 {
		return true
	}
	return v.goal.reason == idle && r.Directory.Chunks().LastUseMinute(v.Key, r.minute(r.Now())) > v.goal.lastIdleMinute
}

// confirmVictims returns what a request may delete at the gate. A round can take minutes, so it checks them again.
func (r *round) confirmVictims(q *request) plan.Deletion {
	q.victims = slices.DeleteFunc(slices.Clone(q.selected), r.isSpared)
	// Within a request, the order has no effect. LMCache's coordinator sends the oldest key first.
	slices.SortStableFunc(q.victims, func(a, b victim) int { return a.candidate.Compare(b.candidate) })
	q.sentAtClock = r.Directory.Chunks().Clock()
	deletion := plan.Deletion{Adapter: q.Parameter(r.Directory)}
	for _, v := range q.victims {
		deletion.Keys = append(deletion.Keys, v.Key)
	}
	return deletion
}

// send sends one request through the gate, and records its outcome in q.
func (r *round) send(t *plan.Task, q *request) (deleted int64, err error) {
	action := &plan.Delete{Server: q.server}
	t.Delete(action, func() (plan.Deletion, error) { return r.confirmVictims(q), nil })

	requestErr, isRequestErr := errors.AsType[*plan.Error](action.Err)
	withheld := isRequestErr && requestErr.Withheld
	if withheld || len(q.victims) == 0 {
		if plan.IsPaused(action.Err) {
			q.err = action.Err
		}
		return 0, action.Err // Nothing was sent, so the adapter is not suspended.
	}
	if r.OnRequest != nil {
		r.OnRequest(len(q.victims), action.Err == nil)
	}
	if action.Err != nil {
		q.err = action.Err
		return action.Deleted, action.Err
	}

	q.succeeded = true
	for _, v := range q.victims {
		switch {
		case !v.noReport:
			q.unreported = append(q.unreported, v)
		case v.isDoubted:
			q.retried = append(q.retried, v)
		default:
			q.assumed = append(q.assumed, v)
		}
	}
	// If this fails, a later round evicts the same keys again.
	return action.Deleted, removeFromIndex(t, q.assumed)
}

// awaitsReports updates which deletes have been reported, and returns whether it is worth waiting for the others.
func (r *round) awaitsReports(now time.Time) bool {
	table := r.Directory.Chunks()
	var scratch chunks.Entry
	waiting := false
	for _, q := range r.allRequests() {
		reported := r.reports[q.Adapter]
		q.unreported = slices.DeleteFunc(q.unreported, func(v victim) bool {
			if v.pool.Has(table, v.Key, &scratch) {
				// A key that was used after the delete exists again. A changed goal needs a new round.
				return table.LastUsed(v.Key) > q.sentAtClock || !v.goal.stillHolds()
			}
			reported.all++
			if v.isProbe {
				reported.probes++
			}
			return true
		})
		r.reports[q.Adapter] = reported
		waiting = waiting || len(q.unreported) > 0
	}
	return waiting && now.Before(r.reportDeadline)
}

// removal lists keys that are gone from a pool although no cache event says so.
type removal struct {
	pool directory.Pool
	keys []chunks.Key
}

func groupByPool(victims []victim) (removals []removal) {
	byPool := map[directory.Pool][]chunks.Key{}
	for _, v := range victims {
		byPool[v.pool] = append(byPool[v.pool], v.Key)
	}
	for _, pool := range slices.SortedFunc(maps.Keys(byPool), pools.Order) {
		removals = append(removals, removal{pool: pool, keys: byPool[pool]})
	}
	return removals
}

// removeFromIndex commits the removal of victims one entry at a time, and stops at the first error.
func removeFromIndex(t *plan.Task, victims []victim) error {
	for _, removed := range groupByPool(victims) {
		for keys := range slices.Chunk(removed.keys, mpfsm.MaxLost) {
			proposal := &plan.Propose{Entry: mpfsm.EncodeLost(removed.pool.Holder(), keys)}
			t.Do(proposal)
			if proposal.Err != nil {
				return fmt.Errorf("cannot remove deleted keys from the directory: %w", proposal.Err)
			}
		}
	}
	return nil
}
