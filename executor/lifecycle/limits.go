package lifecycle

import (
	"cmp"
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/share"
	telemetry "github.com/kvctrl/kvctrl/internal/telemetry/limits"
	"github.com/kvctrl/kvctrl/registry"
)

// LimitUsage returns the usage of the limits on open commands. For a share, it is that of the member that holds most.
func (r *Runner) LimitUsage() []telemetry.Usage {
	r.mu.Lock()
	defer r.mu.Unlock()
	return append(r.limits.commands.usage("open_commands"), r.limits.tokens.usage("command_tokens")...)
}

// limits bounds the open commands and their tokens, in total and for each engine or MP server.
// A move counts for its source, in whose queue it waits. Runner.mu guards it.
type limits struct {
	commands, tokens limit
	// accepted is the sum of the times at which a pair's open commands were accepted, from which queue computes their
	// total age. The sum may overflow, which does not change that result.
	accepted map[pair]registry.Micros
}

// newLimits returns limits under which one member of an idle fleet can have 800 commands, or 200 of 131,072 tokens, by
// default. Tokens cost memory, so their total is small and their share is large.
func newLimits(o Options) limits {
	return limits{
		commands: newLimit("open commands", int64(o.MaxOpen), 50),
		tokens:   newLimit("tokens in open commands", o.MaxTokens, 80),
		accepted: map[pair]registry.Micros{},
	}
}

// admit counts a command until release is called. Otherwise it returns an error that wraps ErrBusy, and counts nothing.
func (l *limits) admit(j Job, now registry.Micros) error {
	p := pairOf(j)
	if err := l.commands.checkShare(p, 1); err != nil {
		return &share.FullError{Err: err, Throttle: l.queue(p, now).ByCount()}
	}
	if err := l.tokens.checkShare(p, j.Tokens); err != nil {
		return &share.FullError{Err: err, Throttle: l.queue(p, now).ByLength(j.Tokens)}
	}
	if err := cmp.Or(l.commands.checkTotal(p, 1), l.tokens.checkTotal(p, j.Tokens)); err != nil {
		return err // It has no throttle, because any member's command can make room.
	}
	l.commands.add(p, 1)
	l.tokens.add(p, j.Tokens)
	l.accepted[p] += now
	return nil
}

// release ends a command that was admitted at the given time.
func (l *limits) release(j Job, accepted registry.Micros) {
	p := pairOf(j)
	l.commands.add(p, -1)
	l.tokens.add(p, -j.Tokens)
	l.accepted[p] -= accepted
	if l.commands.byPair[p] == 0 {
		delete(l.accepted, p)
	}
}

// queue describes a pair's open commands.
func (l *limits) queue(p pair, now registry.Micros) share.Queue {
	open := l.commands.byPair[p]
	ages := registry.Micros(open)*now - l.accepted[p] // The overflows cancel out.
	return share.Queue{Commands: open, Tokens: l.tokens.byPair[p], Ages: time.Duration(ages) * time.Microsecond}
}

// pair is the member of a command and, for a move, its destination.
type pair struct{ member, dest string }

func pairOf(j Job) pair { return pair{j.Source.Instance, j.Dest.Instance} }

// limit is a total that the members of a fleet share.
type limit struct {
	of          string // what is counted, for error messages
	total, used int64
	percent     int64            // see share
	held        map[string]int64 // by member
	byPair      map[pair]int64
}

func newLimit(of string, total, percent int64) limit {
	return limit{of: of, total: total, percent: percent, held: map[string]int64{}, byPair: map[pair]int64{}}
}

// share returns how much a member may hold: a percentage of what the others leave, not counting a reserve of a fifth
// of the total. It is large in an idle fleet, and each member that hangs leaves room for the rest.
func (l *limit) share(member string) int64 {
	others := l.used - l.held[member]
	return max(0, l.total-l.total/5-others) * l.percent / 100
}

// checkShare returns an error unless n more fit into a member's share. A member's first command may exceed its share,
// and then uses the reserve. An eviction has no member, so no share applies to it.
//
// A destination may hang, so the moves to it may take only three quarters of what the member's other commands leave of
// the share.
func (l *limit) checkShare(p pair, n int64) error {
	member := p.member
	pairHeld := l.byPair[p]
	switch held := l.held[member]; {
	case n == 0:
	case member != "" && held > 0 && held+n > l.share(member):
		return fmt.Errorf("%w: the share of %s for %.256q is used up (%d of %d in total)",
			ErrBusy, l.of, member, held, l.total)
	case p.dest != "" && pairHeld > 0 && pairHeld+n > (l.share(member)-held+pairHeld)*3/4:
		return fmt.Errorf("%w: the share of %s for moves from %.256q to %.256q is used up (%d of %d in total)",
			ErrBusy, l.of, member, p.dest, pairHeld, l.total)
	}
	return nil
}

// checkTotal returns an error unless n more fit into the total. The first command of all may exceed it.
func (l *limit) checkTotal(p pair, n int64) error {
	if n == 0 || l.used == 0 || l.used+n <= l.total {
		return nil
	}
	return fmt.Errorf("%w: the limit of %d %s leaves no room for %.256q", ErrBusy, l.total, l.of, p.member)
}

func (l *limit) usage(name string) []telemetry.Usage {
	highest := telemetry.Usage{Name: name + "_per_member", Max: l.share("")}
	for member, held := range l.held {
		if member != "" && held > highest.Used {
			highest.Used = held
			highest.Max = max(held, l.share(member))
		}
	}
	return []telemetry.Usage{{Name: name, Used: l.used, Max: l.total}, highest}
}

func (l *limit) add(p pair, n int64) {
	l.used += n
	l.held[p.member] += n
	if l.held[p.member] == 0 {
		delete(l.held, p.member)
	}
	l.byPair[p] += n
	if l.byPair[p] == 0 {
		delete(l.byPair, p)
	}
}
