package servers

import (
	"context"
	"errors"
	"fmt"
	"net/http/httptrace"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/syncutil/fence"
)

// maxGateAttempts is how often the gate tries to send one delete request if this process is paused each time between
// confirming its leadership and sending.
const maxGateAttempts = 10

var (
	// errGateClosed is wrapped by every error with which the gate itself withholds a request. Such an
	// error says nothing about the health of the server.
	errGateClosed = &client.Error{Failure: plan.Unreachable, Why: "delete withheld"}

	// errPaused means that this process was suspended, for example by a VM pause, after it had confirmed its
	// leadership. Another replica may lead by now, so the delete was not sent.
	errPaused = errors.New("this process was paused after it confirmed its leadership")
)

// gate sends all delete requests of a Commander. Before each request it
//
//  1. commits a barrier, which proves that this node is the leader and that its state is current,
//  2. has the caller decide, from that state, which keys may still be deleted, and
//  3. starts over if the process was paused between the barrier and the moment of sending.
//
// Concurrency: delete may be called from any goroutine. Concurrent calls share their barriers.
type gate struct {
	// barrier commits an empty log entry to confirm leadership. Concurrent deletes share one entry.
	barrier *fence.Barrier
	// lastBarrier is the latest barrier that was committed. Its Checker withholds deletes while the replicas disagree.
	lastBarrier atomic.Pointer[cluster.Applied]
	// servers provides the current address of a server after each barrier.
	servers serverFinder
	// now is the clock with which pauses of the process are detected.
	now func() time.Time
	// deleter sends the requests. The Commander's own client rejects deletes.
	deleter *client.Deleter
}

func newGate(o Options, deleter *client.Deleter, now func() time.Time) *gate {
	g := &gate{servers: o.Directory, now: now, deleter: deleter}
	g.barrier = fence.NewBarrier(func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, commitTimeout)
		defer cancel()
		applied, err := o.Log.Propose(ctx, mpfsm.EncodeBarrier())
		if err == nil {
			g.lastBarrier.Store(&applied)
		}
		return err
	})
	return g
}

// deleteGated deletes keys on a server through the gate. It is the only way for a Commander to send
// a delete. See gate.delete.
func (c *Commander) deleteGated(ctx context.Context, server directory.Server,
	choose func() (plan.Deletion, error)) (client.Deleted, error) {
	return c.gate.delete(ctx, server, choose)
}

// delete deletes the keys that choose returns, in requests of at most client.MaxDelete keys, and returns the
// totals. ctx must end when this node loses its leadership.
//
// choose is called after each barrier and returns everything that may be deleted at that moment. It may
// include keys that earlier requests of this call have deleted; those are not sent again. If choose
// returns no keys or an error, nothing more is sent. Requests go to the address that the server is
// registered with after the barrier.
//
// Errors: the error of choose, unchanged, or an error that wraps a *client.Error.
func (g *gate) delete(ctx context.Context, server directory.Server,
	choose func() (plan.Deletion, error)) (client.Deleted, error) {
	var total client.Deleted
	sent := map[chunks.Name]int{} // key -> number of times that it has been sent
	l1Only := false               // true once the server has reported that it lacks the L2 adapter
	for {
		var batch plan.Deletion
		var more bool
		result, err := g.send(ctx, server.ID, func() (plan.Deletion, error) {
			var err error
			batch, err = choose()
			batch.Keys, more = nextBatch(batch.Keys, sent)
			if l1Only {
				batch.Tier = "l1"
				batch.Adapter = ""
			}
			return batch, err
		})

		if !l1Only && batch.Tier != "" && client.IsRejection(err, "no L2 adapter") {
			if batch.Tier == "l2" {
				return total, nil // A server without the adapter has nothing to delete in L2.
			}
			// LMCache deletes from L1 before it reports the missing adapter, but returns no counts.
			// Repeat the request for L1 alone to learn how many keys are locked.
			l1Only = true
			continue
		}
		if l1Only && err == nil {
			result.Deleted = int64(len(batch.Keys)) - result.Skipped
			l1Only = false
		}

		total.Deleted += result.Deleted
		total.Skipped += result.Skipped
		if err != nil || !more {
			return total, err
		}
		for _, key := range batch.Keys {
			sent[key.Name()]++
		}
	}
}

// nextBatch returns the first MaxDelete keys that have not been sent yet, and whether more remain. sent counts how
// often each key has been sent; that many occurrences of the key are skipped.
func nextBatch(keys []chunks.Key, sent map[chunks.Name]int) (batch []chunks.Key, more bool) {
	if len(sent) == 0 {
		return keys[:min(len(keys), client.MaxDelete)], len(keys) > client.MaxDelete
	}
	skipped := make(map[chunks.Name]int, len(sent))
	for _, key := range keys {
		name := key.Name()
		switch {
		case skipped[name] < sent[name]:
			skipped[name]++
		case len(batch) == client.MaxDelete:
			return batch, true
		default:
			batch = append(batch, key)
		}
	}
	return batch, false
}

// send reserves a request slot and calls attempt, which sends at most one delete request with the keys that plan
// returns. It repeats the attempt after a process pause, up to maxGateAttempts times. If the gate withholds the
// request, the error wraps errGateClosed.
func (g *gate) send(ctx context.Context, serverID string,
	choose func() (plan.Deletion, error)) (client.Deleted, error) {
	// Take the slot first. A wait for it after the barrier would let the proof and the plan go stale.
	release, err := g.deleter.Reserve(ctx, serverID)
	if err != nil {
		return client.Deleted{}, fmt.Errorf("%w: %w", errGateClosed, err)
	}
	defer release()

	pauses := fence.DetectPauses(g.now)
	defer pauses.Stop()
	for range maxGateAttempts {
		pauses.Reset()
		result, err := g.attempt(ctx, serverID, choose, pauses)
		if !errors.Is(err, errPaused) {
			return result, err
		}
	}
	return client.Deleted{}, fmt.Errorf("%w: %w, %d times in a row", errGateClosed, errPaused, maxGateAttempts)
}

// attempt confirms leadership with a barrier, calls choose, and sends the resulting delete to the server's current
// address. It sends nothing if choose returns no keys. It returns errPaused, with nothing sent, if pauses detects a
// process pause before the request is written.
func (g *gate) attempt(ctx context.Context, serverID string, choose func() (plan.Deletion, error),
	pauses *fence.PauseDetector) (client.Deleted, error) {
	err := g.barrier.Wait(ctx)
	if err == nil {
		err = ctx.Err()
	}
	if err != nil {
		return client.Deleted{},
			fmt.Errorf("%w: cannot confirm that this replica is the leader: %w", errGateClosed, err)
	}
	if checker := g.lastBarrier.Load().Checker; checker != nil {
		if err := checker.CheckDeletes(); err != nil {
			return client.Deleted{}, fmt.Errorf("%w: %w", errGateClosed, err)
		}
	}
	deletion, err := choose()
	if err != nil || len(deletion.Keys) == 0 {
		return client.Deleted{}, err
	}
	server, registered := g.servers.Server(serverID)
	if !registered {
		return client.Deleted{}, fmt.Errorf("%w: the server is no longer registered", errGateClosed)
	}
	if pauses.Paused() {
		return client.Deleted{}, errPaused
	}

	// Connecting can take seconds, so check again when the connection is ready and nothing is written.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var aborted atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(info httptrace.GotConnInfo) {
		if pauses.Paused() {
			aborted.Store(true)
			cancel()
			_ = info.Conn.Close() // Cancellation is asynchronous; a closed connection cannot be written to.
		}
	}})
	result, err := g.deleter.Delete(ctx, server, deletion)
	if aborted.Load() {
		return client.Deleted{}, errPaused
	}
	return result, err
}
