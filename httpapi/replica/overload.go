package replica

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/internal/admission"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/syncutil/share"
)

// This file keeps a flood of commands from taking the CPU time of Raft, events, lookups and accepted commands. See
// "Overload" in DESIGN.md.

const (
	// maxLagToRefuse is the staleness up to which a replica trusts itself to recognize a retry.
	maxLagToRefuse = time.Second
	// minTurnWait is how long a command with a shorter timeout may wait in awaitTurn, so that a burst passes.
	minTurnWait = time.Second
	// maxPredictedWait is the longest timeout that checkBacklog applies to. A brief sample says little about more.
	maxPredictedWait = 5 * time.Second
	// maxSlots limits the commands of a route that are on their way to the log; see awaitSlot. Further ones would time
	// out on that way, and hold up the cache events there.
	maxSlots = 256
	// followerProposalWeight is how many slots a direct proposal takes on a follower, which has few connections.
	followerProposalWeight = 4
)

// routeLoad counts the commands of one route, so that a router's pins cannot displace its unpins, or moves.
type routeLoad struct {
	queuedBodies atomic.Int64 // see bodyBudget
	backlog      admission.Backlog
	slots        *semaphore.Weighted
}

func newRouteLoad() *routeLoad { return &routeLoad{slots: semaphore.NewWeighted(maxSlots)} }

// decodeCommand validates the body of a command when its turn has come, unless it is refused first. It adds what the
// command holds from then on to reserved.
//
// Ownership: after an error, the caller must not use text.
func (s *Server) decodeCommand(r *http.Request, rt Route, text []byte, reserved *reservations) (validBody, error) {
	if err := admission.CheckComplexity(text, rt.Body); err != nil {
		rest.RecycleBody(text)
		return validBody{}, err
	}
	command := admission.Scan(rt.Path, rt.Targets, text)
	timeout := rest.QueryOf(r).Timeout()
	var err error
	hasPriority := rt.HasPriority != nil && len(text) <= shortBody && rt.HasPriority(text)
	if hasPriority {
		command = command.WithPriority()
		err = s.enterWindow(rt, command, timeout, reserved)
	} else {
		err = s.awaitTurn(r, rt, command, timeout, reserved)
	}
	if hasPriority && err == nil || err != nil && s.mayBeRetry(r, command.EventID) {
		err = s.opts.Planes.decoders.Acquire(r.Context())
	}
	if err != nil {
		reserved.ticket.Return(outcomeOfError(nil, err))
		rest.RecycleBody(text)
		return validBody{}, err
	}
	defer s.opts.Planes.decoders.Release()
	admission.Yield()
	values, err := rt.validate(r, text)
	return validBody{text: text, values: values, command: command}, err
}

// awaitTurn waits until a command has a decoder, which the caller must release, or refuses it.
func (s *Server) awaitTurn(r *http.Request, rt Route, command admission.Command, timeout time.Duration,
	reserved *reservations) error {
	if err := s.enterWindow(rt, command, timeout, reserved); err != nil {
		return err
	}
	if err := cmp.Or(reserved.refusal, rt.checkBacklog(timeout)); err != nil {
		if errors.Is(err, errBacklogTooLong) {
			reserved.ticket.Return(admission.Late)
		}
		return s.refuse(rt, err)
	}
	hasRoom := rt.load.backlog.Enter()
	wasPassedOn := false
	reserved.add(func() {
		rt.load.backlog.Leave(wasPassedOn)
		if _, hasLeader := s.opts.Node.Leader(); !hasLeader {
			rt.load.backlog.ForgetPace()
		}
	})
	if !hasRoom {
		return s.refuse(rt, fmt.Errorf("%d other commands of this kind are waiting", admission.MaxBacklog))
	}
	ctx := r.Context()
	if timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, remainingTime(r, max(timeout, minTurnWait)))
		defer cancel()
	}
	err := s.awaitSlot(ctx, rt, timeout, reserved)
	if err == nil {
		err = s.awaitDecoder(ctx, command)
	}
	wasPassedOn = err == nil
	if !errors.Is(err, context.DeadlineExceeded) || r.Context().Err() != nil {
		return err
	}
	if _, hasLeader := s.opts.Node.Leader(); !hasLeader {
		return cluster.ErrNoLeader
	}
	return s.refuse(rt, errors.New("other commands have kept it waiting for too long"))
}

var errBacklogTooLong = errors.New("the other commands of this kind would keep it waiting for too long")

// checkBacklog refuses a command with a timeout that awaitTurn would probably refuse after its wait. Otherwise, a flood
// would pile up for a whole timeout, and its thousands of connections would delay Raft's heartbeats.
func (rt Route) checkBacklog(timeout time.Duration) error {
	if rt.QueueTimeout > 0 && timeout > 0 && timeout <= maxPredictedWait &&
		rt.load.backlog.Wait(int(rt.load.queuedBodies.Load())) > max(timeout, minTurnWait) {
		return errBacklogTooLong
	}
	return nil
}

// awaitSlot waits until a command may be passed on to the leader, if this replica proposes it directly, or if it has a
// timeout. The latter must not be decoded only to expire while it waits for a connection.
func (s *Server) awaitSlot(ctx context.Context, rt Route, timeout time.Duration, reserved *reservations) error {
	weight := int64(1)
	switch {
	case rt.Mutate == nil || rt.Fields != nil:
		if !s.opts.Node.IsLeader() {
			weight = followerProposalWeight
		}
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, DefaultHold)
		defer cancel()
	case rt.QueueTimeout == 0 || timeout == 0:
		return nil
	}
	if err := rt.load.slots.Acquire(ctx, weight); err != nil {
		return err
	}
	reserved.releaseSlot = sync.OnceFunc(func() { rt.load.slots.Release(weight) })
	reserved.add(reserved.releaseSlot)
	return nil
}

// awaitDecoder waits for a decoder. It refuses a command whose queue is full, or fills up during the wait.
func (s *Server) awaitDecoder(ctx context.Context, command admission.Command) error {
	decoders := s.opts.Planes.decoders
	verdict, throttle := s.throttles.Check(command)
	if verdict != admission.Rejected {
		if err := decoders.Acquire(ctx); err != nil {
			return err
		}
		if verdict == admission.Unthrottled {
			verdict, throttle = s.throttles.Check(command)
		}
		if verdict != admission.Rejected {
			return nil
		}
		decoders.Release()
	}
	refusal := notAdmitted(fmt.Errorf("too many commands are waiting for %s", command.Member))
	return &share.FullError{Err: refusal, Throttle: throttle}
}

// mayBeRetry reports whether a request may repeat an operation that has been started. id is the client's, or "".
func (s *Server) mayBeRetry(r *http.Request, id string) bool {
	if r.Header.Get(headerRetry) != "" {
		return true
	}
	if id == "" {
		return false
	}
	_, isRecorded := s.Operation(id)
	_, isClaimed := s.claims.Load(id)
	fresh, err := s.opts.Node.Read(r.Context(), cluster.Read{})
	return isRecorded || isClaimed || err != nil || fresh.Staleness > maxLagToRefuse
}

// paced wraps the handler of the lookups that cannot take the fast path, as over HTTP/2, so that a flood of them does
// not hold up Raft either.
func paced(handle rest.Handler) rest.Handler {
	turnstile := admission.NewTurnstile()
	return func(w http.ResponseWriter, r *http.Request) error {
		turnstile.Pass()
		return handle(w, r)
	}
}

// refuse returns the error for a command that exceeds a limit of this replica, whatever its member, and counts it.
func (s *Server) refuse(rt Route, cause error) error {
	s.rejections.Rejected(rt.Method+" "+rt.Path, time.Now())
	return notAdmitted(cause)
}

// overloadProblems reports the routes whose commands this replica keeps refusing, for Planes.AddCheck.
func (s *Server) overloadProblems() (found []problem.Finding) {
	for _, route := range s.rejections.Refusing(time.Now()) {
		found = append(found, problem.Overloaded.Newf("gets more requests for %s than the cluster can complete, and "+
			"keeps refusing some as busy", route))
	}
	return found
}
