// Package admission bounds the memory of the commands that a REST server is handling.
//
// A command holds its body until it ends, and its decoded prompt takes several times as much. It is therefore admitted
// in two steps. Reserve accounts for the body before it is read, and fails at once if there is no room. Expand then
// waits until the prompt may be decoded, so that a burst waits in its compact form.
//
// Both steps limit the share of one member, so commands for a hung engine leave room for the others.
//
// Callers: httpapi/replica.
package admission

import (
	"context"
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/internal/syncutil/share"
)

var (
	// While the pool is idle, one member's share is enough for 200 prompts of 128,000 tokens.
	byteLimits = share.Limits{Of: "bytes for commands", Total: 256 << 20, PerMember: 192 << 20, PerPair: 128 << 20}
	bodyLimits = share.Limits{Of: "commands with long prompts", Total: 2048, PerMember: 512, PerPair: 256}
	// A move of a million tokens leaves a part of its members' shares free.
	tokenLimits = share.Limits{Of: "decoded tokens", Total: 4 << 20, PerMember: 1280 << 10, PerPair: 512 << 10}
)

// Each byte of a body beyond longBody counts longBodyWeight times. The queue of the longest prompts is kept short,
// because they also need the most memory once they are decoded.
const longBody, longBodyWeight = 2 << 20, 4

// Budget is the memory that a server's commands share.
//
// Concurrency: any goroutine may use a Budget, but only one may use each Ticket.
type Budget struct {
	mu                    sync.Mutex
	bodies, bytes, tokens *share.Pool
	waiting               []*Ticket // in order of arrival; bounded by bodyLimits
}

// NewBudget returns an unused budget.
func NewBudget() *Budget {
	return &Budget{
		bodies: share.NewPool(bodyLimits), bytes: share.NewPool(byteLimits), tokens: share.NewPool(tokenLimits),
	}
}

// Ticket is one command's part of a Budget.
type Ticket struct {
	budget *Budget
	target share.Target
	bytes  int64 // 0 unless a body is reserved

	// These fields are set by Expand.
	tokens   int64
	obstacle error         // why the ticket is waiting, or nil if it holds the tokens
	admitted chan struct{} // closed when it gets them
}

// NewTicket returns a ticket that holds nothing yet. The caller must release it.
func (b *Budget) NewTicket() *Ticket { return &Ticket{budget: b} }

// Reserve accounts for a non-empty body, in place of the ticket's earlier reservation. After an error, the ticket holds
// nothing. target is zero if the command has none, or it is not known yet.
func (t *Ticket) Reserve(target share.Target, size int64) error {
	b := t.budget
	cost := size + (longBodyWeight-1)*max(0, size-longBody)
	if target == t.target && cost <= t.bytes {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	t.releaseBody()
	if err := b.bodies.Take(target, 1); err != nil {
		return err
	}
	if err := b.bytes.Take(target, cost); err != nil {
		b.bodies.Release(target, 1)
		return err
	}
	t.target, t.bytes = target, cost
	return nil
}

// Expand waits until a prompt may be decoded. If ctx ends first, the error names the exhausted share. Call it once,
// after Reserve.
func (t *Ticket) Expand(ctx context.Context, tokens int64) error {
	b := t.budget
	b.mu.Lock()
	t.tokens, t.admitted = tokens, make(chan struct{})
	b.waiting = append(b.waiting, t)
	b.admitWaiting()
	b.mu.Unlock()
	select {
	case <-t.admitted:
	case <-ctx.Done():
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return t.obstacle
}

// Release returns everything that the ticket holds. Call it once.
func (t *Ticket) Release() {
	if t.bytes == 0 {
		return
	}
	b := t.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	t.releaseBody()
	if t.obstacle == nil {
		b.tokens.Release(t.target, t.tokens)
	}
	b.waiting = slices.DeleteFunc(b.waiting, func(other *Ticket) bool { return other == t })
	b.admitWaiting()
}

// releaseBody undoes Reserve. The caller holds mu.
func (t *Ticket) releaseBody() {
	if t.bytes > 0 {
		t.budget.bodies.Release(t.target, 1)
		t.budget.bytes.Release(t.target, t.bytes)
		t.bytes = 0
	}
}

// admitWaiting admits the waiting tickets that fit. One that does not fit holds up only the later ones of its target.
// The caller holds mu.
func (b *Budget) admitWaiting() {
	obstacles := map[share.Target]error{}
	b.waiting = slices.DeleteFunc(b.waiting, func(t *Ticket) bool {
		if obstacles[t.target] == nil {
			obstacles[t.target] = b.tokens.Take(t.target, t.tokens)
		}
		if t.obstacle = obstacles[t.target]; t.obstacle == nil {
			close(t.admitted)
		}
		return t.obstacle == nil
	})
}
