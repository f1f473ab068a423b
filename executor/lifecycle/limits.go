package lifecycle

import (
	"fmt"

	"github.com/kvctrl/kvctrl/internal/syncutil/share"
)

// limits divides Options.MaxOpen and Options.MaxTokens among the engines or MP servers.
type limits struct{ commands, tokens *share.Pool }

func newLimits(o Options) limits {
	return limits{
		commands: share.NewPool(share.Limits{
			Of: "open commands", Total: int64(o.MaxOpen), PerMember: 512, PerPair: 256,
		}),
		tokens: share.NewPool(share.Limits{
			Of: "tokens in open commands", Total: o.MaxTokens, PerMember: 12 << 20, PerPair: 8 << 20,
		}),
	}
}

// admit counts a command until release is called, or returns an error that wraps ErrBusy.
func (l limits) admit(j Job) error {
	if err := l.commands.Take(j.target(), 1); err != nil {
		return fmt.Errorf("%w: %w", ErrBusy, err)
	}
	if err := l.tokens.Take(j.target(), j.Tokens); err != nil {
		l.commands.Release(j.target(), 1)
		return fmt.Errorf("%w: %w", ErrBusy, err)
	}
	return nil
}

func (l limits) release(j Job) {
	l.commands.Release(j.target(), 1)
	l.tokens.Release(j.target(), j.Tokens)
}

func (j Job) target() share.Target {
	return share.Target{Member: j.Source.Instance, Partner: j.Dest.Instance}
}
