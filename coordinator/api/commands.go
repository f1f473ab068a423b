package api

import (
	"cmp"
	"context"
	"fmt"
	"net/http"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the commands to MP servers. Each one becomes an event in the log, and the
// leader carries it out.

var (
	fieldServer = rest.Field{Name: "instance_id", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Doc: "The MP server."}
	fieldEventID = rest.Field{Name: "event_id", Kind: rest.KindString, Nullable: true, MaxChars: 128,
		Doc: "An id for this command. Sent again with the same id, it is not carried out twice. Default: generated."}

	bodyPrefetch = append(append(rest.Schema{fieldServer}, bodyPins...), fieldEventID)
	bodyDelete   = append(append(rest.Schema{fieldServer}, bodyPins...),
		rest.Field{Name: "tier", Kind: rest.KindString, Words: tiers, Doc: "Default: all."},
		rest.Field{Name: "force", Kind: rest.KindBool,
			Doc: "Delete pinned and locked keys, too, and remove their pins."}, fieldEventID)

	commandParams = []string{"timeout"}
	commandErrors = []int{400, 404, 409, 413, 422, 502, 503, 504}
)

// mutation begins one for a kind of command, unless older replicas could not read that in the log.
func (s *Server) mutation(t replica.Terms, kind registry.CommandKind, what string) (*replica.Mutation, error) {
	needs, news := registry.Level2, "commands to MP servers"
	if kind == registry.CommandDrain || kind == registry.CommandWarm {
		needs, news = registry.Level3, "drains and warm-ups"
	}
	if s.opts.State.Registry().Level() < needs {
		return nil, rest.Problemf(rest.CodeNotReady, "some replicas are of a version that does not know %s", news)
	}
	return &replica.Mutation{What: what, Longest: cmp.Or(t.Timeout, commandWait)}, nil
}

// command makes a mutation from a command, which act carries out. done is the answer to an outcome.
func command[Outcome any](s *Server, t replica.Terms, r servers.Request, vs rest.Values,
	act func(ctx context.Context, r servers.Request) (Outcome, error), done func(eventID string, o Outcome) any,
) (*replica.Mutation, error) {
	m, err := s.mutation(t, r.Kind, fmt.Sprintf("%s on MP server %q", r.Kind, r.Server))
	if err != nil {
		return nil, err
	}
	r.EventID = s.Commanded(m, t, vs["event_id"].Str, servers.NewEventID(r.Kind))
	m.Recorded = func() (int, any, bool, error) {
		o, known, err := servers.Recorded[Outcome](s.opts.State.Registry(), r)
		return http.StatusOK, done(r.EventID, o), known, err
	}
	m.Act = func(ctx context.Context) (int, any, error) {
		if status, body, known, err := m.Recorded(); known {
			return status, body, err
		}
		if _, err := servers.Registered(s.opts.Directory, r.Server); err != nil {
			if r.Kind == registry.CommandPrefetch {
				s.prefetches.submitted.WithLabelValues("unknown_server").Inc()
			}
			return 0, nil, err
		}
		o, err := act(ctx, r)
		return http.StatusOK, done(r.EventID, o), err
	}
	return m, nil
}

// commandWait is the longest wait for a command's outcome: for its log entries, each of which
// may wait for an election, and for the server.
const commandWait = 2 * servers.DefaultDeadline

// promptFor returns a prompt as MP servers read it.
func promptFor(q wire.Lookup) servers.Prompt {
	p := servers.Prompt{Model: q.Model, WorldSize: int64(q.World), Salt: q.Salt, Tags: q.Tags,
		Tokens: make([]int64, len(q.Tokens))}
	for i, id := range q.Tokens {
		p.Tokens[i] = int64(id)
	}
	return p
}

// removed is the answer to a delete.
type removed struct {
	Server string `json:"instance_id"`
	servers.Removed
	Status  string `json:"status"`
	EventID string `json:"event_id,omitempty"`
}

func (s *Server) delete(t replica.Terms, vs rest.Values) (*replica.Mutation, error) {
	q := promptOf(vs)
	r := servers.Request{Kind: registry.CommandDelete, Server: vs["instance_id"].Str,
		Prompt: promptFor(q), Tier: cmp.Or(vs["tier"].Str, "all"), Force: vs["force"].Boolean}
	act := func(ctx context.Context, r servers.Request) (o servers.Removed, err error) {
		keys, n, err := s.keysOf(&lookupMemory{question: q})
		if err != nil || n == 0 {
			return o, err
		}
		keys, pinned := s.inGroups(keys, r.Tier != "l1" && !r.Force)
		if len(keys) == 0 {
			return servers.Removed{Chunks: int64(n), Skipped: pinned}, nil
		}
		return s.opts.Commander.Delete(ctx, r, keys, int64(n), pinned)
	}
	return command(s, t, r, vs, act, func(id string, o servers.Removed) any {
		if o.Chunks == 0 {
			return removed{r.Server, o, "noop", ""}
		}
		return removed{r.Server, o, "deleted", id}
	})
}

// inGroups adds the other groups in which keys are stored, and leaves out those that are pinned,
// if they are to be spared.
func (s *Server) inGroups(keys []chunks.Key, spare bool) (all []chunks.Key, pinned int64) {
	table := s.opts.Directory.Chunks()
	for _, k := range keys {
		groups := append([]int64{0}, table.Groups(k)...)
		if spare && s.opts.Directory.Pinned(k) > 0 {
			pinned += int64(len(groups))
			continue
		}
		for _, k.Group = range groups {
			all = append(all, k)
		}
	}
	return all, pinned
}
