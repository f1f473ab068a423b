package servers

import (
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/syncutil/share"
	"github.com/kvctrl/kvctrl/registry"
)

// The totals are part of the replicated format. They are small, so the shares must be large to allow for bursts.
var (
	moveLimits      = share.Limits{Of: "running moves", Total: directory.MaxRunningMoves, PerMember: 224, PerPair: 200}
	moveTokenLimits = share.Limits{
		Of: "tokens in running moves", Total: directory.MaxMoveTokens, PerMember: 12 << 20, PerPair: 8 << 20,
	}
)

// moveShares keeps the moves of a hung server from using up the limits on running moves. It counts the replicated jobs,
// because they outlive their requests and their leader.
//
// Concurrency: admit may be called from any goroutine.
type moveShares struct {
	mu         sync.Mutex
	submitting map[string]moveUsage // admitted moves that may not be in the directory yet, by ID
}

type moveUsage struct {
	servers share.Target
	tokens  int64
	created registry.Micros
}

func usageOf(job *directory.Job) moveUsage {
	return moveUsage{
		servers: share.Target{Member: job.Server.ID, Partner: job.Move.Target.ID},
		tokens:  job.Move.TokenCount,
		created: job.Created,
	}
}

// admit returns an error that wraps lifecycle.ErrBusy if a new move exceeds a share. Otherwise, the caller must call
// submitted once the job's entry has been applied or has failed.
func (s *moveShares) admit(d *directory.Directory, job *directory.Job) (submitted func(), err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	running := map[string]moveUsage{}
	maps.Copy(running, s.submitting)
	for _, other := range d.ActiveJobs() {
		if other.Kind == registry.CommandMove && other.Running() {
			running[other.ID] = usageOf(&other)
		}
	}
	if _, isRetry := running[job.ID]; isRetry {
		return func() {}, nil
	}
	moves := share.NewPool(moveLimits)
	tokens := share.NewPool(moveTokenLimits)
	for _, other := range running {
		moves.Add(other.servers, 1)
		tokens.Add(other.servers, other.tokens)
	}
	usage := usageOf(job)
	if err := moves.Take(usage.servers, 1); err != nil {
		return nil, errShareUsedUp(err, queueOf(usage, running).ByCount())
	}
	if err := tokens.Take(usage.servers, usage.tokens); err != nil {
		return nil, errShareUsedUp(err, queueOf(usage, running).ByLength(usage.tokens))
	}
	if s.submitting == nil {
		s.submitting = map[string]moveUsage{}
	}
	s.submitting[job.ID] = usage
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.submitting, job.ID)
	}, nil
}

func errShareUsedUp(cause error, throttle share.Throttle) error {
	return &share.FullError{Err: fmt.Errorf("%w: %w", lifecycle.ErrBusy, cause), Throttle: throttle}
}

// queueOf describes the running moves between the servers of a new one.
func queueOf(move moveUsage, running map[string]moveUsage) (queue share.Queue) {
	for _, other := range running {
		if other.servers == move.servers {
			queue.Commands++
			queue.Tokens += other.tokens
			queue.Ages += time.Duration(move.created-other.created) * time.Microsecond
		}
	}
	return queue
}
