// Package erasure removes unused token IDs from the files of a replica.
//
// Deleting a chunk leaves its token IDs in the prefix store's segments, the snapshots and the Raft log. Every replica
// removes them once an hour, and at once when a purge requests it. The request is a number in the replicated state, so
// a replica that was down sees it when it has caught up. The leader asks each replica whether it has finished.
package erasure

import (
	"context"
	"encoding/json"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// PeerPath is the route of the peer port at which a replica reports its progress.
	PeerPath = "/erasure/"
	// recordFile, in the data directory, holds the last request that the replica has fulfilled. Without it, the
	// replica erases again. Its modification time is that of the last erasure.
	recordFile = "erased"

	// routineInterval is the longest time between two routine erasures. Each comes up to a tenth earlier, so that the
	// replicas do not write their snapshots together.
	routineInterval = time.Hour
	// minUptime is the shortest time from the start of a replica to a routine erasure.
	minUptime = 5 * time.Minute

	pollInterval = 200 * time.Millisecond
)

// Node is the part of *cluster.Node that an Eraser uses.
type Node interface {
	leaderrpc.Members
	NodeID() string
	EraseHistory(ctx context.Context) error
	SendsSnapshot() bool
}

// Eraser erases on one replica. Set all exported fields before calling a method.
//
// Concurrency: all methods may be called from any goroutine.
type Eraser struct {
	Node    Node
	DataDir string
	// Requested returns the newest request in the replicated state, or 0 if there has been none.
	Requested func() int64
	// InUse reports whether the cluster has ever handled token IDs. If not, there are no routine erasures.
	InUse func() bool
	// Forget removes the unused token IDs from the prefix store, and marks their bytes. Scrub marks only those whose
	// grace period has ended. Wipe overwrites the marked bytes, which is possible only when no snapshot refers to them.
	Forget, Scrub, Wipe func(context.Context) error
	Logger              hclog.Logger

	mu       sync.Mutex
	progress progress
}

// progress is the state of an Eraser, and the response at PeerPath.
type progress struct {
	// Fulfilled is the last request that the replica has fulfilled.
	Fulfilled int64 `json:"fulfilled"`
	// Working is true during an erasure.
	Working bool `json:"working"`
	// Error is the error of the last attempt that has ended. It stays set during a retry.
	Error string `json:"error,omitempty"`
}

// Serve erases whenever that is requested or due, until ctx ends.
func (e *Eraser) Serve(ctx context.Context) error {
	for e.Node.NodeID() == "" { // The data directory is not locked yet.
		if !backoff.Sleep(ctx, pollInterval) {
			return nil
		}
	}
	record := filepath.Join(e.DataDir, recordFile)
	text, _ := os.ReadFile(record)
	fulfilled, _ := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
	e.update(func(p *progress) { p.Fulfilled = fulfilled })

	nextRoutine := func() time.Time { return time.Now().Add(routineInterval - rand.N(routineInterval/10)) }
	routineAt := nextRoutine()
	if info, err := os.Stat(record); err == nil { // Frequent restarts must not postpone the erasure forever.
		age := min(max(time.Since(info.ModTime()), 0), routineInterval-routineInterval/10-minUptime)
		routineAt = routineAt.Add(-age)
	}
	retries := backoff.Exponential{Initial: time.Second, Max: 30 * time.Second}
	for wait := pollInterval; backoff.Sleep(ctx, wait); {
		wait = pollInterval
		// The number is lower than fulfilled after the restore of a backup.
		request := e.Requested()
		requested := request != 0 && request != fulfilled
		if !requested && !e.routineDue(time.Since(routineAt)) {
			continue
		}
		began := time.Now()
		e.update(func(p *progress) { p.Working = true })
		err := e.erase(ctx, requested)
		if err == nil {
			err = os.WriteFile(record, []byte(strconv.FormatInt(request, 10)+"\n"), 0o600)
		}
		if ctx.Err() != nil {
			break
		}
		if err != nil {
			e.update(func(p *progress) {
				p.Working = false
				p.Error = err.Error()
			})
			wait = retries.Next()
			e.Logger.Warn("cannot erase unused token IDs from this replica's files; will retry", "error", err)
			continue
		}
		fulfilled = request
		if requested {
			e.Logger.Info("erased unused token IDs from this replica's files", "took", time.Since(began))
		}
		e.update(func(p *progress) { *p = progress{Fulfilled: fulfilled} })
		retries.Reset()
		routineAt = nextRoutine()
	}
	return nil
}

// routineDue reports whether to start a routine erasure that is overdue by the given time, which may be negative. An
// erasure would abort a backup or the transfer of a snapshot, so it waits for those, but not indefinitely.
func (e *Eraser) routineDue(overdue time.Duration) bool {
	return overdue >= 0 && e.InUse() && (overdue >= routineInterval || !e.Node.SendsSnapshot())
}

func (e *Eraser) erase(ctx context.Context, requested bool) error {
	mark := e.Scrub
	if requested {
		mark = e.Forget
	}
	if err := mark(ctx); err != nil {
		return err
	}
	if err := e.Node.EraseHistory(ctx); err != nil {
		return err
	}
	return e.Wipe(ctx)
}

func (e *Eraser) update(change func(*progress)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	change(&e.progress)
}

func (e *Eraser) current() progress {
	e.mu.Lock()
	p := e.progress
	e.mu.Unlock()
	if p.Fulfilled > e.Requested() { // The record is about a state that a backup has replaced.
		p.Fulfilled = 0
	}
	return p
}

// Pending reports whether this replica has yet to fulfill the newest request.
func (e *Eraser) Pending() bool { return e.current().Fulfilled != e.Requested() }

// ServeHTTP reports this replica's progress at PeerPath.
func (e *Eraser) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	_ = json.NewEncoder(w).Encode(e.current()) // The leader asks again.
}

// State says how far a replica is with a request.
type State uint8

const (
	// Unreachable means that the replica has not answered.
	Unreachable State = iota
	// Behind means that the replica has not begun, usually because it has not applied the request yet.
	Behind
	// Working means that the replica is erasing.
	Working
	// Failing means that the replica's last attempt has failed, and the next has not begun.
	Failing
	// Retrying means that the replica is erasing after a failed attempt.
	Retrying
	// Erased means that the replica has fulfilled the request.
	Erased
)

// Confirmation is the answer of one replica.
type Confirmation struct {
	Replica string
	State   State
	Error   string // only for Unreachable, Failing and Retrying
}

// Confirm asks all members of the cluster, including this one, whether they have fulfilled a request. The result is
// sorted by replica.
func (e *Eraser) Confirm(ctx context.Context, request int64) []Confirmation {
	replies := leaderrpc.CallAllJSON[progress](ctx, e.Node, e.Node.OtherMembers(), PeerPath, nil)
	replies = append(replies, leaderrpc.Reply[progress]{Member: e.Node.NodeID(), Value: e.current()})
	answers := make([]Confirmation, len(replies))
	for i, reply := range replies {
		answer := Confirmation{Replica: reply.Member, State: Behind}
		switch p := reply.Value; {
		case reply.Err != nil:
			answer.State, answer.Error = Unreachable, reply.Err.Error()
		case p.Fulfilled >= request:
			answer.State = Erased
		case p.Error != "" && p.Working:
			answer.State, answer.Error = Retrying, p.Error
		case p.Error != "":
			answer.State, answer.Error = Failing, p.Error
		case p.Working:
			answer.State = Working
		}
		answers[i] = answer
	}
	slices.SortFunc(answers, func(a, b Confirmation) int { return strings.Compare(a.Replica, b.Replica) })
	return answers
}
