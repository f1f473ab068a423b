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

// limits is the only bound on open commands. It counts them and their tokens, in total and for each engine or MP
// server. A move counts for its source, in whose queue it waits. Runner.mu guards it.
type limits struct {
	commands, tokens limit
	// accepted is the sum of the times at which a route's open commands were accepted. It may overflow.
	accepted map[route]registry.Micros
}

// newLimits returns limits under which one member of an idle fleet can have 800 commands, or 200 of 131,072 tokens, by
// default. Tokens cost memory, so their total is small and their share is large.
func newLimits(o Options) limits {
	return limits{
		commands: newLimit("open commands", int64(o.MaxOpen), 50),
		tokens:   newLimit("tokens in open commands", o.MaxTokens, 80),
		accepted: map[route]registry.Micros{},
	}
}

// admit counts a command until release is called. Otherwise it returns an error that wraps ErrBusy, and counts nothing.
func (l *limits) admit(j Job, now registry.Micros) error {
	r := routeOf(j)
	if err := l.commands.checkShare(r, 1); err != nil {
		return &share.FullError{Err: err, Throttle: l.queue(r, now).ByCount()}
	}
	if err := l.tokens.checkShare(r, j.Tokens); err != nil {
		return &share.FullError{Err: err, Throttle: l.queue(r, now).ByLength(j.Tokens)}
	}
	if err := cmp.Or(l.commands.checkTotal(r, 1), l.tokens.checkTotal(r, j.Tokens)); err != nil {
		return err // It has no throttle, because any member's command can make room.
	}
	l.commands.add(r, 1)
	l.tokens.add(r, j.Tokens)
	l.accepted[r] += now
	return nil
}

// release ends a command that was admitted at the given time.
func (l *limits) release(j Job, accepted registry.Micros) {
	r := routeOf(j)
	l.commands.add(r, -1)
	l.tokens.add(r, -j.Tokens)
	l.accepted[r] -= accepted
	if l.commands.byRoute[r] == 0 {
		delete(l.accepted, r)
	}
}

// queue describes a route's open commands.
func (l *limits) queue(r route, now registry.Micros) share.Queue {
	open := l.commands.byRoute[r]
	ages := registry.Micros(open)*now - l.accepted[r] // The overflows cancel out.
	return share.Queue{Commands: open, Tokens: l.tokens.byRoute[r], Ages: time.Duration(ages) * time.Microsecond}
}

// route is the member of a command and, for a move, its destination.
type route struct{ member, dest string }

func routeOf(j Job) route { return route{j.Source.Instance, j.Dest.Instance} }

// limit is a total that the members of a fleet share.
type limit struct {
	of          string // what is counted, for error messages
	total, used int64
	percent     int64            // see share
	held        map[string]int64 // by member
	byRoute     map[route]int64
}

func newLimit(of string, total, percent int64) limit {
	return limit{of: of, total: total, percent: percent, held: map[string]int64{}, byRoute: map[route]int64{}}
}

// share returns how much a member may hold: a percentage of what the others leave, not counting a reserve of a fifth
// of the total. It is large in an idle fleet, and each member that hangs leaves room for the rest.
func (l *limit) share(member string) int64 {
	others := l.used - l.held[member]
	return max(0, l.total-l.total/5-others) * l.percent / 100
}

// checkShare returns an error unless n more fit into a member's share. Its first command may exceed that, which is what
// the reserve is for. Eviction has no member, and no share.
//
// The moves to one destination may take only three quarters of what is left of the share, because it may hang.
func (l *limit) checkShare(r route, n int64) error {
	member := r.member
	onRoute := l.byRoute[r]
	switch held := l.held[member]; {
	case n == 0:
	case member != "" && held > 0 && held+n > l.share(member):
		return fmt.Errorf("%w: the share of %s for %.256q is used up (%d of %d in total)",
			ErrBusy, l.of, member, held, l.total)
	case r.dest != "" && onRoute > 0 && onRoute+n > (l.share(member)-held+onRoute)*3/4:
		return fmt.Errorf("%w: the share of %s for moves from %.256q to %.256q is used up (%d of %d in total)",
			ErrBusy, l.of, member, r.dest, onRoute, l.total)
	}
	return nil
}

// checkTotal returns an error unless n more fit into the total. The first command of all may exceed it.
func (l *limit) checkTotal(r route, n int64) error {
	if n == 0 || l.used == 0 || l.used+n <= l.total {
		return nil
	}
	return fmt.Errorf("%w: the limit of %d %s leaves no room for %.256q", ErrBusy, l.total, l.of, r.member)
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

func (l *limit) add(r route, n int64) {
	l.used += n
	l.held[r.member] += n
	if l.held[r.member] == 0 {
		delete(l.held, r.member)
	}
	l.byRoute[r] += n
	if l.byRoute[r] == 0 {
		delete(l.byRoute, r)
	}
}
