package executor

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/registry"
)

// checkPartners probes the peer_init_url of every destination worker of a move. It returns "" if all respond, and
// otherwise the reason. The move must then not be sent: the source would wait for its partner forever, on the loop that
// sends its heartbeats and events, and stay silent until its engine restarts. The probe does not depend on whether the
// registry suspects the partner.
//
// A move within one instance needs no partner.
func (e *Executor) checkPartners(ctx context.Context, c *Command, tasks []task) string {
	if c.Kind != registry.CommandMove || c.Source.Instance == c.Dest.Instance {
		return ""
	}
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	faults := mapConcurrently(tasks, func(t task) string {
		p := t.partner
		if err := e.opts.PeerAnswers(ctx, *p.PeerInitURL, p.Address()); err != nil {
			return fmt.Sprintf("worker %q/%d is unreachable on its P2P port %s: %v",
				p.Instance, p.Worker, *p.PeerInitURL, err)
		}
		return ""
	})
	faults = slices.DeleteFunc(faults, func(fault string) bool { return fault == "" })
	if len(faults) == 0 {
		return ""
	}
	return fmt.Sprintf(
		"move: nothing was sent to instance %q, because its workers would wait for the destination forever: %s",
		c.Source.Instance, strings.Join(faults, "; "))
}

// KeysOf returns a function that computes the keys under which an instance stores the
// chunks of a prompt, judging by what the instance holds now. last returns the key of the
// last chunk within the first n tokens. ok is false if the instance does not hold the
// start of the prompt under any known profile.
type KeysOf func(r *registry.Registry, instance string, tokens []int64) (last func(n int) (registry.Key, bool), ok bool)

// prepareConfirmation computes the key whose admit at the destination will confirm a move. It must run before the move
// is sent, because the source may evict the chunks afterwards. The returned function adds the key, if there is one, to
// the entry that finishes the operation.
//
// The expected ranks are the partners of those source ranks that hold something at the
// source's location. If only one rank of a model keeps everything (MLA), that is one
// rank.
func (e *Executor) prepareConfirmation(c *Command, tasks []task) (confirm func(*registry.EventFinish)) {
	nothing := func(*registry.EventFinish) {}
	if c.Kind != registry.CommandMove || e.opts.KeysOf == nil || len(c.tokens()) == 0 {
		return nothing
	}
	ids := make([]int64, len(c.tokens()))
	for i, t := range c.tokens() {
		id, ok := t.Int64()
		if !ok { // only Python's built-in hash accepts such a number, and no vocabulary contains it
			return nothing
		}
		ids[i] = id
	}
	last, ok := e.opts.KeysOf(e.opts.Registry(), c.Source.Instance, ids)
	if !ok {
		return nothing
	}
	var ranks []int64
	for _, t := range tasks {
		if t.holds {
			ranks = append(ranks, t.partner.Worker)
		}
	}
	return func(f *registry.EventFinish) {
		// A count above the number of tokens in the command says nothing about the prompt's chunks.
		if len(ranks) == 0 || f.State != registry.EventDone || f.NumTokens < 1 || f.NumTokens > int64(len(ids)) {
			return
		}
		if key, ok := last(int(f.NumTokens)); ok {
			f.Confirm = &registry.Confirmation{Key: key, Ranks: ranks}
		}
	}
}
