package servers

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"uuid"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/jobs"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// A command is a delete or a prefetch on one server. The log records it as an operation, so any replica
// can report its outcome and no later leader repeats it.

// UnknownServerError is returned when a command names a server that is not registered.
type UnknownServerError struct{ ID string }

// Error returns LMCache's message.
func (e *UnknownServerError) Error() string {
	return "no MP server registered with instance_id=" + Quote(e.ID)
}

// Registered returns a registered server, or an *UnknownServerError.
func Registered(d *directory.Directory, id string) (directory.Server, error) {
	return findRegistered(d, id)
}

// findRegistered returns the registration of the server with the given ID, or an *UnknownServerError.
func findRegistered(servers serverFinder, id string) (directory.Server, error) {
	server, registered := servers.Server(id)
	if !registered {
		return server, &UnknownServerError{id}
	}
	return server, nil
}

// Receiving returns the registration of a server that is allowed to receive new chunks. It returns an
// *UnknownServerError if the server is not registered, and a *DrainingError if the server is draining or drained.
func Receiving(d *directory.Directory, id string) (directory.Server, error) {
	server, err := Registered(d, id)
	if err == nil && d.Draining(id) {
		err = &DrainingError{id}
	}
	return server, err
}

// Quote formats a string like Python's repr, as LMCache's messages do.
func Quote(s string) string { return jobs.Quote(s) }

// NewEventID generates the ID of an operation: its kind, a hyphen and a UUID.
func NewEventID(kind registry.CommandKind) string {
	return strings.ToUpper(string(kind[:1])) + string(kind[1:]) + "-" + uuid.New().String()
}

// Request holds the parameters of a command: one delete or prefetch of a prompt on one MP server.
type Request struct {
	// EventID is the operation ID, which is also the idempotency key.
	EventID string
	// Kind is registry.CommandDelete or registry.CommandPrefetch.
	Kind registry.CommandKind
	// Server is the ID of the MP server that executes the command.
	Server string
	// Prompt is the prompt whose chunks are deleted or prefetched.
	Prompt plan.Prompt
	// Named holds the chunks of a request that names keys instead. A prefetch has one element, and a Prompt without
	// token IDs.
	Named []chunks.Prompt
	// OptionalTags is the field of a delete, or nil if the request lacks it. Only its fingerprint uses it.
	OptionalTags []string
	// Tier is the tier to delete from: "l1", "l2" or "all". A prefetch ignores it.
	Tier string
	// Force makes a delete include pinned and locked keys. A prefetch ignores it.
	Force bool
	// Unpolled says that the caller will not ask for the result of a prefetch, so the leader polls it at once.
	Unpolled bool
	// ChooseSuffix, if set, returns the tags of a prefetch for a server with the given engines.
	ChooseSuffix func([]attached.Engine) chunks.Tags
}

// operation converts the request to the description from which lifecycle.Runner creates the operation record in the
// log. The description includes a fingerprint of the parameters, but not the token IDs.
func (r *Request) operation() lifecycle.Job {
	return lifecycle.Job{
		ID:          r.EventID,
		Kind:        r.Kind,
		Source:      registry.Target{Instance: r.Server, Location: r.Tier},
		Fingerprint: r.fingerprint(),
		Tokens:      int64(len(r.Prompt.Tokens)),
	}
}

// Recorded looks up the outcome of a finished command in this replica's registry, without contacting the leader.
// known is false if the registry has no outcome for the request. Answer must be the command's result type: Removed
// for Commander.Delete, or Submitted for Commander.Prefetch.
func Recorded[Answer any](reg *registry.Registry, r Request) (result Answer, known bool, err error) {
	if _, exists := reg.Event(r.EventID); !exists { // Spare a new command the cost of a second fingerprint.
		return result, false, nil
	}
	operation, known, err := lifecycle.Recorded(reg, r.operation())
	if !known || err != nil {
		return result, known, err
	}
	result, err = decodeCommandResult[Answer](operation)
	return result, true, err
}

// ResultOf returns the result of a command for those who wait while it runs, given its final record. Answer is as for
// Recorded.
func ResultOf[Answer any](operation registry.Event) (result Answer, err error) {
	if err := lifecycle.ErrorOf(operation); err != nil {
		return result, err
	}
	return decodeCommandResult[Answer](operation)
}

// decodeCommandResult returns the result that a successful command stored in its operation record.
func decodeCommandResult[Result any](operation registry.Event) (Result, error) {
	var result Result
	if err := json.Unmarshal([]byte(operation.Detail), &result); err != nil {
		return result, fmt.Errorf("cannot decode the result of operation %q: %w", operation.ID, err)
	}
	return result, nil
}

// Prefetch makes the request's server load the prompt's chunks into L1. It returns once the server has
// accepted the request.
//
// Errors: *UnknownServerError, *DrainingError, and those of lifecycle.Runner.Do.
func (c *Commander) Prefetch(ctx context.Context, r Request) (client.Submitted, error) {
	prompt := client.Compact(r.Prompt)
	if len(r.Named) > 0 {
		prompt = prompt.WithChunks(r.Named[0].Hashes, r.Named[0].Width)
	}
	unpolled := r.Unpolled
	choose := r.ChooseSuffix
	send := func(ctx context.Context, server directory.Server, _ *warnings) (client.Submitted, int64, error) {
		submitted, err := c.submitPrefetch(ctx, server, prompt, choose)
		if unpolled {
			client.Abandon(c.opts.Client, server.ID, submitted.ID)
		}
		return submitted, submitted.Chunks, err
	}
	return runCommand(ctx, c, r.operation(), "prefetch submit to", send)
}

// submitPrefetch sends a prefetch for an engine of the server. The latest probe can be a minute old, so if the server
// has no such engine, submitPrefetch asks it for its engines and chooses once more.
func (c *Commander) submitPrefetch(ctx context.Context, server directory.Server, prompt client.CompactPrompt,
	choose func([]attached.Engine) chunks.Tags) (client.Submitted, error) {
	if choose == nil {
		return prompt.Prefetch(ctx, c.opts.Client, server)
	}
	engines, isProbed := c.opts.Directory.Attached().Of(server.ID)
	tags := choose(engines)
	submitted, err := prompt.WithTags(tags).Prefetch(ctx, c.opts.Client, server)
	if isProbed && client.IsRejection(err, plan.NoLayout) {
		if current := choose(c.opts.Client.Engines(ctx, server)); current != tags {
			return prompt.WithTags(current).Prefetch(ctx, c.opts.Client, server)
		}
	}
	return submitted, err
}

// warnings collects what a command's record and response must tell the client.
type warnings []string

func (w *warnings) addf(format string, args ...any) { *w = append(*w, fmt.Sprintf(format, args...)) }

// runCommand records a command as an operation in the log, executes it at most once by calling send, and returns the
// recorded result. A retry with the same event ID returns that result without sending again. send returns the result
// and the number of affected keys or chunks. action starts the error message, in LMCache's wording. The command
// may wait for long, so send must not refer to the decoded prompt.
func runCommand[Result any](ctx context.Context, c *Commander, job lifecycle.Job, action string,
	send func(context.Context, directory.Server, *warnings) (Result, int64, error)) (Result, error) {
	serverID := job.Source.Instance
	findServer := Registered
	if job.Kind == registry.CommandPrefetch {
		findServer = Receiving
	}
	work := func(turn *lifecycle.Execution) (registry.EventFinish, error) {
		if err := turn.Begin([]registry.WorkerRef{{Instance: serverID}}); err != nil {
			return registry.EventFinish{}, err
		}
		// The state is current only now. The server may have moved, or a restore may have replaced it.
		server, err := findServer(c.opts.Directory, serverID)
		if err != nil {
			return registry.EventFinish{}, err
		}
		var warned warnings
		result, affected, err := send(turn.Context(), server, &warned)
		if len(warned) > 0 {
			turn.Stage(registry.EventEffects{Warnings: warned})
		}
		if err == nil {
			c.hung.remove(serverID)
		} else if plan.FailureOf(planError(err)) == plan.NoResponse {
			c.hung.add(serverID)
		}
		return commandOutcome(serverID, action, asJSON(result), affected, err), nil
	}
	operation, err := c.commands.Do(ctx, job, false, func() (lifecycle.Work, error) {
		_, err := findServer(c.opts.Directory, serverID)
		return work, err
	})
	if err != nil {
		var none Result
		return none, err
	}
	return decodeCommandResult[Result](operation)
}

// commandOutcome builds the final operation record of a command on one server. If err is nil, the record's detail is
// the JSON in result; a result that is too long to store makes the operation partial. Otherwise the detail is an
// error message that starts with action. affected is the number of keys or chunks that the command changed.
func commandOutcome(serverID, action string, result []byte, affected int64, err error) registry.EventFinish {
	finish := registry.EventFinish{State: registry.EventDone, NumTokens: affected, Detail: string(result)}
	outcome := registry.WorkerOutcome{Instance: serverID, NumTokens: affected}
	prefix := action + " " + Quote(serverID) + " failed"
	switch {
	case err != nil:
		finish.State, finish.Cause = plan.Outcome(planError(err), affected)
		finish.Detail = fmt.Sprintf("%s: %v", prefix, err)
		outcome.Error = err.Error()
	case len(result) > fsm.MaxText:
		finish.State = registry.EventPartial
		finish.Cause = plan.Cause(plan.BadResponse)
		finish.Detail = fmt.Sprintf("%s: the response is too long to be recorded: %.200s", prefix, result)
	}
	outcome.State = finish.State
	finish.Workers = []registry.WorkerOutcome{outcome}
	return finish
}

// propose appends an entry to the Raft log and waits up to commitTimeout for it to be applied. It does not retry,
// and it discards the entry's result.
func (c *Commander) propose(ctx context.Context, entry []byte) error {
	ctx, cancel := context.WithTimeout(ctx, commitTimeout)
	defer cancel()
	_, err := c.opts.Log.Propose(ctx, entry)
	return err
}

// asJSON returns the JSON encoding of v. It panics if v cannot be encoded, so use it only for types that always can.
func asJSON(v any) []byte {
	encoded, err := json.Marshal(v)
	if err != nil {
		panic("bug: cannot encode a value as JSON: " + err.Error())
	}
	return encoded
}
