package replica

import (
	"context"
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
	// minDecoderWait is how long a command with a shorter timeout may wait for a decoder, so that a burst passes.
	minDecoderWait = time.Second
	// maxProposing limits the commands of a route that the leader proposes directly, such as the coordinator's pins.
	// Further ones would time out on the way to the log, and hold up the cache events there.
	maxProposing = 256
	// followerProposalWeight is how many of those one counts for on a follower, which has few connections for them.
	followerProposalWeight = 4
)

// routeLoad counts the commands of one route, so that a router's pins cannot displace its unpins, or moves.
type routeLoad struct {
	queuedBodies atomic.Int64 // see bodyBudget
	backlog      admission.Backlog
	proposing    *semaphore.Weighted
}

func newRouteLoad() *routeLoad { return &routeLoad{proposing: semaphore.NewWeighted(maxProposing)} }

// decodeCommand validates the body of a command when its turn has come, unless it is refused first. It adds what the
// command holds from then on to reserved.
//
// Ownership: after an error, the caller must not use text.
func (s *Server) decodeCommand(r *http.Request, rt Route, text []byte, reserved *reservations) (validBody, error) {
	if err := admission.CheckComplexity(text); err != nil {
		rest.RecycleBody(text)
		return validBody{}, err
	}
	command := admission.Scan(rt.Path, rt.Targets, text)
	command.Timeout = rest.QueryOf(r).Timeout()
	var err error
	hasPriority := rt.HasPriority != nil && len(text) <= shortBody && rt.HasPriority(text)
	if hasPriority {
		command = admission.Command{} // If the leader refuses it, that says nothing about the route's other commands.
	} else {
		err = s.awaitTurn(r, rt, command, reserved)
	}
	if hasPriority || err != nil && s.mayBeRetry(r, command.EventID) {
		err = s.opts.Planes.decoders.Acquire(r.Context())
	}
	if err != nil {
		rest.RecycleBody(text)
		return validBody{}, err
	}
	defer s.opts.Planes.decoders.Release()
	admission.Yield()
	values, err := rt.validate(r, text)
	return validBody{text: text, values: values, command: command}, err
}

// awaitTurn waits until a command has a decoder, which the caller must release, or refuses it.
func (s *Server) awaitTurn(r *http.Request, rt Route, command admission.Command, reserved *reservations) error {
	if reserved.isOverflow {
		return s.refuse(rt, errQueueFull)
	}
	hasRoom := rt.load.backlog.Enter()
	reserved.add(rt.load.backlog.Leave)
	if !hasRoom {
		return s.refuse(rt, fmt.Errorf("%d other commands of this kind are waiting", admission.MaxBacklog))
	}
	if rt.Mutate == nil {
		if err := s.awaitProposing(r.Context(), rt, reserved); err != nil {
			return err
		}
	}
	return s.awaitDecoder(r, rt, command)
}

// awaitProposing waits until a command that this replica proposes directly may start.
func (s *Server) awaitProposing(ctx context.Context, rt Route, reserved *reservations) error {
	weight := int64(followerProposalWeight)
	if s.opts.Node.IsLeader() {
		weight = 1
	}
	wait, cancel := context.WithTimeout(ctx, DefaultHold)
	defer cancel()
	if rt.load.proposing.Acquire(wait, weight) == nil {
		reserved.endProposing = sync.OnceFunc(func() { rt.load.proposing.Release(weight) })
		reserved.add(reserved.endProposing)
		return nil
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if _, hasLeader := s.opts.Node.Leader(); !hasLeader {
		return cluster.ErrNoLeader
	}
	return s.refuse(rt, fmt.Errorf("other commands of this kind have kept it waiting for %s", DefaultHold))
}

// awaitDecoder waits for a decoder. It refuses a command whose queue is full, or fills up during the wait.
func (s *Server) awaitDecoder(r *http.Request, rt Route, command admission.Command) error {
	decoders := s.opts.Planes.decoders
	verdict, throttle := s.throttles.Check(command)
	if verdict != admission.Refused {
		if err := s.acquireDecoder(r, rt, command.Timeout); err != nil {
			return err
		}
		if verdict == admission.Unthrottled {
			verdict, throttle = s.throttles.Check(command)
		}
		if verdict != admission.Refused {
			return nil
		}
		decoders.Release()
	}
	refusal := notAdmitted(fmt.Errorf("too many commands are waiting for %s", command.Member))
	return &share.FullError{Err: refusal, Throttle: throttle}
}

// acquireDecoder waits for a decoder, but refuses a command once its timeout, if it has one, has passed.
func (s *Server) acquireDecoder(r *http.Request, rt Route, timeout time.Duration) error {
	if timeout == 0 {
		return s.opts.Planes.decoders.Acquire(r.Context())
	}
	wait := remainingTime(r, max(timeout, minDecoderWait))
	ctx, cancel := context.WithTimeout(r.Context(), wait)
	defer cancel()
	if s.opts.Planes.decoders.Acquire(ctx) == nil {
		return nil
	}
	if err := r.Context().Err(); err != nil {
		return err
	}
	return s.refuse(rt, fmt.Errorf("other commands have kept it waiting for %s", wait))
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
	s.refusals.Refused(rt.Method+" "+rt.Path, time.Now())
	return notAdmitted(cause)
}

// overloadProblems reports the routes whose commands this replica keeps refusing, for Planes.AddCheck.
func (s *Server) overloadProblems() (found []problem.Finding) {
	for _, route := range s.refusals.Refusing(time.Now()) {
		found = append(found, problem.Overloaded.Newf("gets more requests for %s than the cluster can complete, and "+
			"keeps refusing some as busy", route))
	}
	return found
}
