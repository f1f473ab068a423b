package servers

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"github.com/google/uuid"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// Open returns how many commands are under way.
func (c *Commander) Open() int { return c.commands.Open() + c.moves.Open() + c.copies.Open() }

// Evicted returns how many copies servers have confirmed to have deleted because of quotas, and
// how many were in requests that failed.
func (c *Commander) Evicted() (confirmed, failed int64) {
	return c.evicted.confirmed.Load(), c.evicted.failed.Load()
}

// UnknownServerError is returned when a command names a server that is not registered.
type UnknownServerError struct{ ID string }

func (e *UnknownServerError) Error() string {
	return "no MP server registered with instance_id=" + Quote(e.ID)
}

// Registered returns a server, or an *UnknownServerError.
func Registered(d *directory.Directory, id string) (directory.Server, error) {
	s, known := d.Server(id)
	if !known {
		return s, &UnknownServerError{id}
	}
	return s, nil
}

// Receiving returns a server that may get something new, or an *UnknownServerError or *DrainingError.
func Receiving(d *directory.Directory, id string) (directory.Server, error) {
	s, err := Registered(d, id)
	if s.Copying().Drain {
		err = &DrainingError{id}
	}
	return s, err
}

// Quote returns a text as Python shows it, which LMCache's messages have.
func Quote(s string) string {
	if strings.Contains(s, "'") && !strings.Contains(s, `"`) {
		return `"` + s + `"`
	}
	return "'" + strings.NewReplacer(`\`, `\\`, "'", `\'`, "\n", `\n`, "\r", `\r`, "\t", `\t`).Replace(s) + "'"
}

// NewEventID generates the ID of an operation: its kind, a hyphen and a UUID.
func NewEventID(kind registry.CommandKind) string {
	return strings.ToUpper(string(kind[:1])) + string(kind[1:]) + "-" + uuid.NewString()
}

// Request is what all commands have in common.
type Request struct {
	EventID string
	Kind    registry.CommandKind // delete or prefetch
	Server  string
	Prompt  Prompt
	Tier    string // of a delete
	Force   bool
}

func (r *Request) job() lifecycle.Job {
	return lifecycle.Job{
		ID: r.EventID, Kind: r.Kind, Source: registry.Target{Instance: r.Server, Location: r.Tier},
		Fingerprint: fingerprint(r.Server, r.Prompt, r.Tier, r.Force), Tokens: int64(len(r.Prompt.Tokens)),
	}
}

// fingerprint tells commands with one id apart, by what they are to do.
func fingerprint(what ...any) [16]byte {
	sum := sha256.Sum256(asJSON(what))
	return [16]byte(sum[:16])
}

func asJSON(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic("bug: JSON of our own: " + err.Error())
	}
	return b
}

// Recorded returns the outcome of a command that has ended, from this replica's own state. The
// answer is what the command's method returned.
func Recorded[Answer any](reg *registry.Registry, r Request) (a Answer, known bool, err error) {
	ev, known, err := lifecycle.Recorded(reg, r.job())
	if !known || err != nil {
		return a, known, err
	}
	a, err = answerOf[Answer](ev)
	return a, true, err
}

// answerOf reads what a command has left in its event.
func answerOf[Answer any](ev registry.Event) (a Answer, err error) {
	if err := json.Unmarshal([]byte(ev.Detail), &a); err != nil {
		return a, fmt.Errorf("event %q has no answer: %w", ev.ID, err)
	}
	return a, nil
}

// Removed is the outcome of a delete.
type Removed struct {
	Chunks  int64 `json:"requested"`
	Deleted int64 `json:"affected"` // keys
	Skipped int64 `json:"skipped"`  // keys that are pinned or locked
}

// Delete deletes keys of the request's prompt on its server. pinned were left out because of
// their pins. With force, the pins of the keys are removed, too.
//
// Errors: *UnknownServerError, and those of lifecycle.Runner.Do.
func (c *Commander) Delete(ctx context.Context, r Request, keys []chunks.Key, chunks, pinned int64) (Removed, error) {
	return do(ctx, c, r, "delete to", func(ctx context.Context, to directory.Server) (Removed, int64, error) {
		done, err := c.remove(ctx, r, to, keys)
		return Removed{Chunks: chunks, Deleted: done.Deleted, Skipped: pinned + done.Skipped}, done.Deleted, err
	})
}

// remove carries out a delete.
func (c *Commander) remove(ctx context.Context, r Request, to directory.Server, keys []chunks.Key) (Deleted, error) {
	pinRevision := c.opts.Directory.PinRevision() // a forced delete leaves later pins alone
	known, silent := c.atStorers(ctx, r, keys)
	all := []Deletion{{Keys: keys, Tier: r.Tier, Force: &r.Force}}
	if adapters := c.opts.Directory.Adapters(r.Server); len(adapters) > 1 && r.Tier != "l1" {
		all[0].Adapter = adapters[0] // it deletes in one at a time
		for _, one := range adapters[1:] {
			all = append(all, Deletion{Keys: known[one], Tier: "l2", Force: &r.Force, Adapter: one})
		}
	}
	done, err := c.deleteAll(ctx, to, all...)
	if err != nil {
		return done, err
	}
	for holder, keys := range silent {
		if err := c.removeLost(ctx, holder, keys); err != nil {
			return done, fmt.Errorf("%d keys deleted, but some may still be found: %w", done.Deleted, err)
		}
	}
	if r.Force && r.Tier != "l1" {
		if err := c.releasePins(ctx, r.Prompt, keys, pinRevision); err != nil {
			return done, fmt.Errorf("%d keys deleted, but some are still pinned: %w", done.Deleted, err)
		}
	}
	return done, nil
}

// deleteAll sends deletions of any size, until a request fails.
func (c *Commander) deleteAll(ctx context.Context, to directory.Server, all ...Deletion) (sum Deleted, err error) {
	for _, d := range all {
		done, err := c.deleteGated(ctx, to, func() (Deletion, error) { return d, nil })
		sum.Deleted += done.Deleted
		sum.Skipped += done.Skipped
		if err != nil {
			return sum, err
		}
	}
	return sum, nil
}

// propose puts a change into the log.
func (c *Commander) propose(ctx context.Context, entry []byte) error {
	ctx, cancel := context.WithTimeout(ctx, logWait)
	defer cancel()
	_, err := c.opts.Log.Propose(ctx, entry)
	return err
}

// Prefetch makes the request's server load its prompt's chunks from L2 into L1. The outcome
// tells whether it has begun.
//
// Errors: as for Delete.
func (c *Commander) Prefetch(ctx context.Context, r Request) (Submitted, error) {
	send := func(ctx context.Context, to directory.Server) (Submitted, int64, error) {
		s, err := c.opts.Client.Prefetch(ctx, to, r.Prompt)
		return s, s.Chunks, err
	}
	return do(ctx, c, r, "prefetch submit to", send)
}

// do carries out a command to one server. send returns the answer, and how many keys or chunks
// were affected.
func do[Answer any](ctx context.Context, c *Commander, r Request, what string,
	send func(context.Context, directory.Server) (Answer, int64, error)) (a Answer, err error) {
	find := Registered
	if r.Kind == registry.CommandPrefetch {
		find = Receiving
	}
	ev, err := c.commands.Do(ctx, r.job(), false, func() (lifecycle.Work, error) {
		to, err := find(c.opts.Directory, r.Server)
		if err != nil {
			return nil, err
		}
		return func(t *lifecycle.Turn) (f registry.EventFinish, err error) {
			ref := registry.WorkerRef{Instance: r.Server}
			if err := t.Begin([]registry.WorkerRef{ref}); err != nil {
				return f, err
			}
			answer, n, err := send(t.Context(), to)
			f = registry.EventFinish{State: registry.EventDone, NumTokens: n, Detail: string(asJSON(answer))}
			failed, words := what+" "+Quote(r.Server)+" failed", ""
			switch {
			case err != nil:
				f.State, f.Cause = stateOf(err, n)
				f.Detail, words = fmt.Sprintf("%s: %v", failed, err), err.Error()
			case len(f.Detail) > fsm.MaxText:
				f.State, f.Cause = registry.EventPartial, causes[BadAnswer]
				f.Detail = fmt.Sprintf("%s: its answer is too long to be kept: %.200s", failed, f.Detail)
			}
			f.Workers = []registry.WorkerOutcome{{WorkerRef: ref, State: f.State, NumTokens: n, Error: words}}
			return f, nil
		}, nil
	})
	if err != nil {
		return a, err
	}
	return answerOf[Answer](ev)
}

// causes are the codes of what went wrong, as commands have them.
var causes = map[Failure]string{
	Unreachable: "unreachable", NoAnswer: "timeout", Refused: "worker_error", BadAnswer: "bad_answer",
}

// stateOf returns how a command ended that failed after n keys.
func stateOf(err error, n int64) (registry.EventState, string) {
	var e *Error
	switch {
	case !errors.As(err, &e):
		return registry.EventPartial, "partial"
	case n > 0:
		return registry.EventPartial, causes[e.Failure]
	case e.Failure == NoAnswer:
		return registry.EventTimedOut, causes[e.Failure]
	}
	return registry.EventFailed, causes[e.Failure]
}
