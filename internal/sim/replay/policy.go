package replay

import (
	"context"
	"time"
)

// Policy is a routing policy. The names appear in the JSON output of kvctrld bench trace, so they must not change.
type Policy interface {
	// Name returns the label that identifies the policy in benchmark results.
	Name() string
	// Choose returns the index of the server for a request. queryFailed is true if the policy needs cache information
	// and had to choose without it.
	Choose(ctx context.Context, f *Fleet, request *Request, prompt []int64) (server int, queryFailed bool, err error)
}

// RoundRobin sends each request to the next server.
type RoundRobin struct{ requests int }

// Name returns the label of the round-robin policy in benchmark results.
func (*RoundRobin) Name() string { return "in turn" }

// Choose implements Policy.
func (p *RoundRobin) Choose(_ context.Context, f *Fleet, _ *Request, _ []int64) (int, bool, error) {
	p.requests++
	return p.requests % len(f.servers), false, nil
}

// FirstBlockHash sends all prompts with the same first block to the same server.
type FirstBlockHash struct{}

// Name returns the label of the first-block hash policy in benchmark results.
func (FirstBlockHash) Name() string { return "by the hash of the first block" }

// Choose implements Policy.
func (FirstBlockHash) Choose(_ context.Context, f *Fleet, request *Request, _ []int64) (int, bool, error) {
	return int(request.Blocks[0]) % len(f.servers), false, nil
}

// Oracle inspects the actual contents of all servers, and chooses the server that would finish the request first.
type Oracle struct{}

// Name returns the label of the oracle policy in benchmark results.
func (Oracle) Name() string { return "perfect knowledge" }

// Choose implements Policy.
func (Oracle) Choose(_ context.Context, f *Fleet, request *Request, prompt []int64) (int, bool, error) {
	return f.chooseEarliestFinish(request, func(s *server) int { return s.Holds(prompt) }), false, nil
}

// Query chooses like Oracle, but gets the servers' contents from kvctrl's POST /query.
type Query struct {
	Client *Client
	Model  string
	// RouterRestarts are the trace times, in ascending order, at which the router loses its load estimates.
	RouterRestarts []time.Duration
}

// Name returns the label of the POST /query policy in benchmark results.
func (*Query) Name() string { return "POST /query" }

// Choose implements Policy.
func (p *Query) Choose(ctx context.Context, f *Fleet, request *Request, prompt []int64) (int, bool, error) {
	if len(p.RouterRestarts) > 0 && request.Arrival >= p.RouterRestarts[0] {
		p.RouterRestarts = p.RouterRestarts[1:]
		f.resetLoadEstimates()
	}
	matches, err := p.Client.query(ctx, p.Model, prompt)
	if ctx.Err() != nil {
		return 0, false, context.Cause(ctx)
	}
	return f.chooseEarliestFinish(request, func(s *server) int { return matches[s.ID()].Tokens }), err != nil, nil
}
