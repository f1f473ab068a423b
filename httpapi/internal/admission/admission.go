// Package admission bounds the memory of the commands that a REST server is handling.
//
// A command holds its body until it ends, and its decoded prompt takes several times as much. It is therefore admitted
// in two steps. Reserve accounts for the body before it is read, and fails at once if there is no room. Expand then
// waits until the prompt may be decoded, so that a burst waits in its compact form.
//
// Both steps limit the share of one target, so commands for a hung engine leave room for the others.
//
// Callers: httpapi/replica.
package admission

import (
	"context"
	"fmt"
	"slices"
	"sync"
)

const (
	// maxBytes limits the cost of all bodies. One target may use three quarters of what the others leave, which is
	// enough for 200 prompts of 128,000 tokens.
	maxBytes = 256 << 20
	// Each byte of a body beyond longBody costs longBodyWeight. The queue of the longest prompts is kept short,
	// because they also need the most memory once they are decoded.
	longBody, longBodyWeight = 2 << 20, 4
	// maxCommandsPerTarget limits the bodies of one target.
	maxCommandsPerTarget = 256

	// maxTokens limits all decoded prompts, and maxTokensPerTarget those of one target.
	maxTokens, maxTokensPerTarget = 4 << 20, 1 << 19
)

// Budget is the memory that a server's commands share. A command that is alone may exceed any limit. The zero value is
// ready to use.
//
// Concurrency: any goroutine may use a Budget, but only one may use each Ticket.
type Budget struct {
	mu       sync.Mutex
	total    usage
	byTarget map[string]usage
	waiting  []*Ticket // in order of arrival; bounded by maxBytes
}

type usage struct{ commands, bytes, tokens int64 }

// Ticket is one command's part of a Budget.
type Ticket struct {
	budget   *Budget
	target   string
	held     usage
	wanted   int64         // the tokens for which Expand waits
	admitted chan struct{} // closed once they are held
}

// NewTicket returns a ticket that holds nothing yet. The caller must release it.
func (b *Budget) NewTicket() *Ticket { return &Ticket{budget: b} }

// Reserve accounts for a body, in place of the ticket's earlier reservation. After an error, the ticket holds nothing.
// target is how error messages name the command's target, or "" if it has none or it is not known yet.
func (t *Ticket) Reserve(target string, size int64) error {
	b := t.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	t.hold(usage{})
	t.target = target
	cost := size + (longBodyWeight-1)*max(0, size-longBody)
	own := b.byTarget[target]
	share := (maxBytes - (b.total.bytes - own.bytes)) * 3 / 4
	switch {
	case target != "" && own.commands > 0 && (own.commands >= maxCommandsPerTarget || own.bytes+cost > share):
		return fmt.Errorf("%d commands with long prompts are already in progress for %s", own.commands, target)
	case b.total.commands > 0 && b.total.bytes+cost > maxBytes:
		return fmt.Errorf("%d commands with long prompts are already in progress", b.total.commands)
	}
	t.hold(usage{commands: 1, bytes: cost})
	return nil
}

// Expand waits until a prompt may be decoded, and returns an error if ctx ends first. Call it once, after Reserve. The
// commands of one target are admitted in order.
func (t *Ticket) Expand(ctx context.Context, tokens int64) error {
	b := t.budget
	b.mu.Lock()
	t.wanted, t.admitted = tokens, make(chan struct{})
	b.waiting = append(b.waiting, t)
	b.admitWaiting()
	b.mu.Unlock()
	select {
	case <-t.admitted:
		return nil
	case <-ctx.Done():
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	switch {
	case !slices.Contains(b.waiting, t):
		return nil
	case t.target != "" && b.byTarget[t.target].tokens > 0:
		return fmt.Errorf("earlier commands for %s are still in progress: %w", t.target, ctx.Err())
	}
	return fmt.Errorf("earlier commands with long prompts are still in progress: %w", ctx.Err())
}

// Release returns everything that the ticket holds.
func (t *Ticket) Release() {
	b := t.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	t.hold(usage{})
	if t.admitted != nil {
		b.waiting = slices.DeleteFunc(b.waiting, func(other *Ticket) bool { return other == t })
		b.admitWaiting()
	}
}

// admitWaiting admits the waiting tickets that fit. A ticket holds up only those of its own target. The caller holds
// mu.
func (b *Budget) admitWaiting() {
	blocked := map[string]bool{}
	b.waiting = slices.DeleteFunc(b.waiting, func(t *Ticket) bool {
		if blocked[t.target] || !t.fits() {
			blocked[t.target] = t.target != ""
			return false
		}
		t.hold(usage{t.held.commands, t.held.bytes, t.wanted})
		close(t.admitted)
		return true
	})
}

// fits reports whether there is room for the ticket's prompt. A target that already has a decoded prompt leaves half of
// maxTokens to the others. The caller holds mu.
func (t *Ticket) fits() bool {
	all, own := t.budget.total.tokens, t.budget.byTarget[t.target].tokens
	if own == 0 {
		return all == 0 || all+t.wanted <= maxTokens
	}
	return all+t.wanted <= maxTokens/2 && (t.target == "" || own+t.wanted <= maxTokensPerTarget)
}

// hold replaces what the ticket holds. The caller holds mu.
func (t *Ticket) hold(next usage) {
	b := t.budget
	own := b.byTarget[t.target]
	for _, u := range []*usage{&b.total, &own} {
		u.commands += next.commands - t.held.commands
		u.bytes += next.bytes - t.held.bytes
		u.tokens += next.tokens - t.held.tokens
	}
	t.held = next
	switch {
	case own == usage{}:
		delete(b.byTarget, t.target)
	case b.byTarget == nil:
		b.byTarget = map[string]usage{t.target: own}
	default:
		b.byTarget[t.target] = own
	}
}
