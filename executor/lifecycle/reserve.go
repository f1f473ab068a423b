package lifecycle

import (
	"github.com/kvctrl/kvctrl/internal/syncutil/share"
	"github.com/kvctrl/kvctrl/registry"
)

// priority ranks the commands that an operator needs most during a flood of others. It does not change their order.
type priority int

const (
	ordinary     priority = iota
	erasesPrompt          // the clear or the delete of one prompt
	affectsAll            // the clear of a location, or the release of all pins
)

func (j Job) priority() priority {
	erases := j.Kind == registry.CommandClear || j.Kind == registry.CommandDelete
	switch {
	case j.Tokens == 0 && (erases || j.Kind == registry.CommandUnpin):
		return affectsAll
	case erases:
		return erasesPrompt
	}
	return ordinary
}

// reservePerMember is how many commands one member may have in each part of the reserve.
const reservePerMember = 32

// reserve admits the commands with priority that the limits have refused. Those with a prompt have a part of their own,
// so that a script that erases prompts cannot lock out the clear of a whole cache.
type reserve struct {
	bare    *share.Pool // counts commands
	prompts *share.Pool // counts tokens
	// minTokens is the least that a prompt counts for, which bounds the number of commands too.
	minTokens int64
}

// newReserve returns a reserve for 512 commands without a prompt, and 256 with 5 million tokens in all, by default.
func newReserve(o Options) reserve {
	commands := max(int64(o.MaxOpen)/8, 1)
	minTokens := max(o.MaxTokens/8/commands, 1)
	return reserve{
		bare:      share.NewPool(share.Limits{Total: 2 * commands, PerMember: reservePerMember}),
		prompts:   share.NewPool(share.Limits{Total: commands * minTokens, PerMember: reservePerMember * minTokens}),
		minTokens: minTokens,
	}
}

// admit counts a command until release is called. It returns nil if the command has no priority, or finds no room.
func (r reserve) admit(j Job) (release func()) {
	pool, cost := r.bare, int64(1)
	switch j.priority() {
	case ordinary:
		return nil
	case erasesPrompt:
		pool, cost = r.prompts, max(j.Tokens, r.minTokens)
	}
	member := share.Target{Member: j.Source.Instance}
	if pool.Take(member, cost) != nil {
		return nil
	}
	return func() { pool.Release(member, cost) }
}
