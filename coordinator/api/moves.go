package api

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"time"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	defaultMoveTimeoutSeconds = 600
	maxMoveTimeoutSeconds     = 24 * 3600
)

var bodyMove = rest.Schema{
	{Name: "source_instance_id", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Doc: "The MP server that holds the prompt in L1."},
	{Name: "target_instance_id", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Doc: "The MP server that receives the prompt."},
	required(wire.FieldModel, "The model that stores the chunks."),
	described(wire.FieldWorld, "Number of ranks of the engine. Default: 1."),
	wire.FieldTokens, wire.FieldPacked, wire.FieldSalt, wire.FieldTags,
	{Name: "keep_source", Kind: rest.KindBool, Doc: "Copy instead of moving: the source keeps its chunks."},
	{Name: "source_tier", Kind: rest.KindString, Doc: "Tier of the chunks. Only l1 is supported."},
	{Name: "target_tier", Kind: rest.KindString, Doc: "Tier of the chunks. Only l1 is supported."},
	fieldEventID,
	{Name: "timeout_seconds", Kind: rest.KindInt, Least: 1, Most: maxMoveTimeoutSeconds,
		Doc: "Time within which the target's copy must be confirmed. Default: 600."},
	rest.Closed, // A misspelled keep_source must not lead to a delete.
}

// moving returns the routes that move prompts between MP servers. They follow LMCache's proposal.
func (s *Server) moving() part {
	if !s.prefetching() || s.opts.NoEviction {
		return part{}
	}
	return part{routes: []replica.Route{
		{Method: "POST", Path: "/cache/moves", Mutate: s.move, Body: bodyMove, Params: commandParams,
			Answer: "MoveBegun", Errors: commandErrors,
			Summary: "Move a prompt from one MP server's L1 to another's"},
		orNotFound(s.read("/cache/moves/{move_id:(?s:.+)}", s.moved, "Move", "Get the status of a move")),
	}}
}

// moveBegun is the response to a move request.
type moveBegun struct {
	ID     string `json:"move_id"`
	From   string `json:"source_instance_id"`
	To     string `json:"target_instance_id"`
	Chunks int64  `json:"requested"`
	Status string `json:"status"`
}

func (s *Server) move(t replica.RequestOptions, vs rest.Values) (*replica.Mutation, error) {
	q, from, to := promptOf(vs), vs["source_instance_id"].Str, vs["target_instance_id"].Str
	m, err := s.mutation(t, registry.CommandMove, fmt.Sprintf("a move from MP server %q to %q", from, to))
	if err != nil {
		return nil, err
	}
	q.World = max(q.World, 1)
	if vs["token_ids"].Present == vs["tokens_b64"].Present {
		return nil, valueError("supply exactly one of 'token_ids' or 'tokens_b64'", nil, "body")
	}
	if packed := vs["tokens_b64"]; packed.Present {
		if q.Tokens, err = wire.Unpack(packed.Str, nil); err != nil {
			return nil, valueError(err.Error(), nil, "body", "tokens_b64")
		}
	}
	switch l1 := chunks.L1.String(); {
	case from == to:
		return nil, badRequest("source_instance_id and target_instance_id are the same")
	case cmp.Or(vs["source_tier"].Str, l1) != l1 || cmp.Or(vs["target_tier"].Str, l1) != l1:
		return nil, badRequest("source_tier and target_tier must be 'l1'")
	}
	if err := checkPrompt(&q); err != nil {
		return nil, err
	}
	id := s.AssignOperationID(m, t, vs["event_id"].Str, servers.NewEventID(registry.CommandMove))
	answer := moveBegun{id, from, to,
		int64(len(q.Tokens) / s.prompts.ChunkSize()), "submitted"}
	order := servers.Move{EventID: answer.ID, From: from, To: to, Prompt: promptFor(q), Keep: vs["keep_source"].Boolean,
		Timeout: time.Duration(cmp.Or(vs["timeout_seconds"].Int(), defaultMoveTimeoutSeconds)) * time.Second}
	m.Recorded = func() (int, any, bool, error) {
		known, err := s.opts.Commander.MoveAccepted(&order)
		return http.StatusOK, answer, known, err
	}
	m.Act = func(ctx context.Context) (int, any, error) {
		if answer.Chunks == 0 {
			_, fromErr := servers.Registered(s.opts.Directory, from)
			_, toErr := servers.Receiving(s.opts.Directory, to)
			answer.ID, answer.Status = "", "noop"
			return http.StatusOK, answer, cmp.Or(fromErr, toErr)
		}
		hashed := lookupMemory{question: q}
		keys, _, err := s.keysOf(&hashed)
		if err != nil {
			return 0, nil, err
		}
		order.Chunks = hashed.search.Prompt(q.Space(), q.World)
		// order.Prompt keeps the request's tags, so that a retry has the same fingerprint after the source is empty.
		order.Chunks.Tags = s.prompts.ChooseVariant(order.Chunks, from, to)
		order.Keys = keys
		order.ChunkSize = int64(hashed.search.Size)
		return http.StatusOK, answer, s.opts.Commander.Move(ctx, order)
	}
	return m, nil
}

// moveStatus is the response of GET /cache/moves/{id}.
type moveStatus struct {
	ID     string `json:"move_id"`
	From   string `json:"source_instance_id"`
	To     string `json:"target_instance_id"`
	Status string `json:"status"`
	servers.Moved
}

func (s *Server) moved(w http.ResponseWriter, r *http.Request) error {
	id := mux.Vars(r)["move_id"]
	ev, known, err := s.EventOf(r, id)
	if err != nil {
		return err
	}
	if !known || ev.Kind != registry.CommandMove {
		return rest.Problemf(rest.CodeNotFound, "unknown move %q: it was never started, or its record has expired", id)
	}
	status := "pending"
	switch {
	case ev.State == registry.EventDone:
		status = "completed"
	case ev.State.Final():
		status = "failed"
	}
	now := s.opts.Commander.Moved(r.Context(), &ev)
	return s.WriteJSON(w, http.StatusOK, moveStatus{id, ev.Source.Instance, ev.Dest.Instance, status, now})
}
