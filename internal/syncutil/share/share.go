// Package share divides a limit among the members of a fleet, so that requests for a hung member cannot use it up.
//
// A member's share is a fixed fraction of what the other members leave. It is large while the pool is idle, which
// allows for bursts, and each further member that hangs leaves room for the rest.
//
// A move between MP servers counts against both, because either may be the one that hangs. The moves between one pair
// have a smaller share, so the healthy partner keeps a part of its own.
//
// docs/reference/limits.md lists the limits that are shared.
package share

import (
	"fmt"
	"sync"
)

// Limits are the size of a pool, and the shares of one member and one pair while nothing else uses it.
type Limits struct {
	// Of names what is counted, for error messages, such as "running moves".
	Of                        string
	Total, PerMember, PerPair int64
}

// Target names the members that a request waits for. Only Limits.Total applies to the zero Target.
type Target struct {
	Member  string
	Partner string // the destination of a move, or ""
}

func (t Target) String() string {
	if t.Partner == "" {
		return fmt.Sprintf("%.256q", t.Member)
	}
	return fmt.Sprintf("moves between %.256q and %.256q", t.Member, t.Partner)
}

// accounts yields the pair and the members that a request counts against.
func (t Target) accounts(yield func(Target) bool) {
	if t.Partner != "" && t.Partner != t.Member {
		pair := Target{min(t.Member, t.Partner), max(t.Member, t.Partner)} // the same for both directions
		if !yield(pair) || !yield(Target{Member: t.Partner}) {
			return
		}
	}
	if t.Member != "" {
		yield(Target{Member: t.Member})
	}
}

// ledger counts what each member and each pair holds. It is not safe for concurrent use.
type ledger struct {
	limits Limits
	used   int64
	held   map[Target]int64
}

func newLedger(limits Limits) ledger { return ledger{limits: limits, held: map[Target]int64{}} }

// exceeds reports whether n more would exceed a share, and whose. That is the zero Target for the total. An account's
// first request may exceed its share, and the pool's first request may exceed the total.
func (l *ledger) exceeds(t Target, n int64) (account Target, exceeded bool) {
	if n == 0 {
		return Target{}, false
	}
	for account := range t.accounts {
		share := l.limits.PerMember
		held := l.held[account]
		if account.Partner != "" {
			share = l.limits.PerPair
		}
		leftByOthers := float64(l.limits.Total-l.used+held) / float64(l.limits.Total)
		if held > 0 && float64(held+n-1) >= float64(share)*leftByOthers { // The share is rounded up.
			return account, true
		}
	}
	return Target{}, l.used > 0 && l.used+n > l.limits.Total
}

// check is like exceeds, but returns an error for the client.
func (l *ledger) check(t Target, n int64) error {
	switch account, exceeded := l.exceeds(t, n); {
	case !exceeded:
		return nil
	case account != Target{}:
		return fmt.Errorf("the share of %s for %v is used up (%d of %d in total)",
			l.limits.Of, account, l.held[account], l.limits.Total)
	case t != Target{}:
		return fmt.Errorf("the limit of %d %s leaves no room for %v", l.limits.Total, l.limits.Of, t)
	}
	return fmt.Errorf("the limit of %d %s is reached", l.limits.Total, l.limits.Of)
}

func (l *ledger) add(t Target, n int64) {
	l.used += n
	for account := range t.accounts {
		l.held[account] += n
		if l.held[account] == 0 {
			delete(l.held, account)
		}
	}
}

// Pool refuses the requests that exceed a share.
//
// Concurrency: all methods may be called from any goroutine.
type Pool struct {
	mu     sync.Mutex
	ledger ledger
}

// NewPool returns an unused pool.
func NewPool(limits Limits) *Pool { return &Pool{ledger: newLedger(limits)} }

// Take reserves n units until Release is called, or returns an error that names the exhausted share.
func (p *Pool) Take(t Target, n int64) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err := p.ledger.check(t, n); err != nil {
		return err
	}
	p.ledger.add(t, n)
	return nil
}

// Add counts n units that are already in use, regardless of the limits.
func (p *Pool) Add(t Target, n int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.ledger.add(t, n)
}

// Used returns the number of units in use.
func (p *Pool) Used() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.ledger.used
}

// Release returns n units to the pool.
func (p *Pool) Release(t Target, n int64) { p.Add(t, -n) }
