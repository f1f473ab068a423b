package replica

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/internal/admission"
	"github.com/kvctrl/kvctrl/httpapi/internal/bodypool"
	"github.com/kvctrl/kvctrl/internal/syncutil/share"
)

// This file keeps a flood of commands from taking the CPU time of Raft, events, lookups and accepted commands. See
// "Overload" in DESIGN.md.

const (
	// maxLagToRefuse is the staleness up to which a replica trusts itself to recognize a retry.
	maxLagToRefuse = time.Second
	// maxProposing limits the commands that this replica commits by itself, such as the coordinator's pins. Further
	// ones would time out on the way to the log, and hold up the cache events there.
	maxProposing = 64
)

// The refusals that do not depend on a command's member.
var (
	errBacklogFull = notAdmitted(fmt.Errorf("%d other commands of this kind are waiting", admission.MaxBacklog))
	errNoTurn      = notAdmitted(fmt.Errorf("other commands of this kind have kept it waiting for %s", DefaultHold))
)

// decodeCommand validates the body of a command when its turn has come, unless it is refused first. It adds what the
// command holds from then on to held.
//
// Ownership: after an error, the caller must not use text.
func (s *Server) decodeCommand(r *http.Request, rt Route, text []byte, held *holdings) (validBody, error) {
	command := admission.Scan(rt.Path, rt.Targets, text)
	err := s.awaitTurn(r.Context(), rt, command, held)
	if err != nil && s.mayBeRetry(r, command.EventID) {
		err = s.opts.Planes.decoders.Acquire(r.Context())
	}
	if err != nil {
		bodypool.Put(text)
		return validBody{}, err
	}
	defer s.opts.Planes.decoders.Release()
	admission.Yield()
	values, err := rt.validate(r, text)
	return validBody{text: text, values: values, command: command}, err
}

// awaitTurn waits until a command has a decoder, which the caller must release, or refuses it.
func (s *Server) awaitTurn(ctx context.Context, rt Route, command admission.Command, held *holdings) error {
	hasRoom := s.backlogs.Enter(rt.Path)
	held.add(func() { s.backlogs.Leave(rt.Path) })
	if !hasRoom {
		return errBacklogFull
	}
	if rt.Mutate == nil {
		if err := s.awaitProposing(ctx); err != nil {
			return err
		}
		held.endProposing = sync.OnceFunc(func() { <-s.proposing })
		held.add(held.endProposing)
	}
	return s.awaitDecoder(ctx, command)
}

// awaitProposing waits for a slot of s.proposing.
func (s *Server) awaitProposing(ctx context.Context) error {
	select {
	case s.proposing <- struct{}{}:
		return nil
	case <-time.After(DefaultHold):
		return errNoTurn
	case <-ctx.Done():
		return ctx.Err()
	}
}

// awaitDecoder waits for a decoder. It refuses a command whose queue is full, or fills up during the wait.
func (s *Server) awaitDecoder(ctx context.Context, command admission.Command) error {
	decoders := s.opts.Planes.decoders
	verdict, throttle := s.throttles.Check(command)
	if verdict != admission.Refused {
		if err := decoders.Acquire(ctx); err != nil {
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
