package lifecycle

import (
	"fmt"

	telemetry "github.com/kvctrl/kvctrl/internal/telemetry/limits"
)

// LimitUsage returns the usage of the limits on open commands. For a share, it is that of the member that holds most.
func (r *Runner) LimitUsage() []telemetry.Usage {
	r.mu.Lock()
	defer r.mu.Unlock()
	return append(r.limits.commands.usage("open_commands"), r.limits.tokens.usage("command_tokens")...)
}

// limits is the only bound on open commands. It counts them and their tokens, in total and for each engine or MP
// server. A move counts for its source, in whose queue it waits. Runner.mu guards it.
type limits struct{ commands, tokens limit }

// newLimits returns limits under which one member of an idle fleet can have 800 commands, or 200 of 131,072 tokens, by
// default. Tokens cost memory, so their total is small and their share is large.
func newLimits(o Options) limits {
	return limits{
		commands: limit{of: "open commands", total: int64(o.MaxOpen), percent: 50, held: map[string]int64{}},
		tokens:   limit{of: "tokens in open commands", total: o.MaxTokens, percent: 80, held: map[string]int64{}},
	}
}

// admit counts a command until release is called. Otherwise it returns an error that wraps ErrBusy, and counts nothing.
func (l *limits) admit(j Job) error {
	member := j.Source.Instance
	if err := l.commands.check(member, 1); err != nil {
		return err
	}
	if err := l.tokens.check(member, j.Tokens); err != nil {
		return err
	}
	l.commands.add(member, 1)
	l.tokens.add(member, j.Tokens)
	return nil
}

func (l *limits) release(j Job) {
	l.commands.add(j.Source.Instance, -1)
	l.tokens.add(j.Source.Instance, -j.Tokens)
}

// limit is a total that the members of a fleet share.
type limit struct {
	of          string // what is counted, for error messages
	total, used int64
	percent     int64            // see share
	held        map[string]int64 // by member
}

// share returns how much a member may hold: a percentage of what the others leave, not counting a reserve of a fifth
// of the total. It is large in an idle fleet, and each member that hangs leaves room for the rest.
func (l *limit) share(member string) int64 {
	others := l.used - l.held[member]
	return max(0, l.total-l.total/5-others) * l.percent / 100
}

// check returns an error unless a member may take n more. Its first command may exceed its share, which is what the
// reserve is for. The first command of all may even exceed the total. Eviction has no member, and no share.
func (l *limit) check(member string, n int64) error {
	switch held := l.held[member]; {
	case n == 0 || l.used == 0:
	case member != "" && held > 0 && held+n > l.share(member):
		return fmt.Errorf("%w: the share of %s for %.256q is used up (%d of %d in total)",
			ErrBusy, l.of, member, held, l.total)
	case l.used+n > l.total:
		return fmt.Errorf("%w: the limit of %d %s leaves no room for %.256q", ErrBusy, l.total, l.of, member)
	}
	return nil
}

func (l *limit) usage(name string) []telemetry.Usage {
	highest := telemetry.Usage{Name: name + "_per_member", Max: l.share("")}
	for member, held := range l.held {
		if member != "" && held > highest.Used {
			highest.Used, highest.Max = held, max(held, l.share(member))
		}
	}
	return []telemetry.Usage{{Name: name, Used: l.used, Max: l.total}, highest}
}

func (l *limit) add(member string, n int64) {
	l.used += n
	if l.held[member] += n; l.held[member] == 0 {
		delete(l.held, member)
	}
}
