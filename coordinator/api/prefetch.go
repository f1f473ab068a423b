package api

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/share"
	"github.com/kvctrl/kvctrl/registry"
)

// prefetchEnabled reports whether this server may send prefetches to MP servers. Moves, drains and warm-ups depend on
// prefetches too.
func (s *Server) prefetchEnabled() bool { return !s.opts.NoPrefetch && s.opts.Commander != nil }

// prefetchRoutes returns the routes that start a prefetch and poll its status, or nil if prefetches are disabled.
func (s *Server) prefetchRoutes() []replica.Route {
	if !s.prefetchEnabled() {
		return nil
	}
	return []replica.Route{
		{
			Method:   "POST",
			Path:     "/cache/prefetches",
			Fleet:    true,
			Mutate:   s.prefetchMutation,
			Command:  true,
			Targets:  []string{"instance_id"},
			Body:     bodyPrefetch,
			Params:   commandParams,
			Response: "Submitted",
			Errors:   commandErrorStatuses,
			Summary:  "Prefetch a prompt's chunks from L2 into L1 on one MP server",
		},
		s.WithReadParams(replica.Route{
			Method:   "GET",
			Path:     "/cache/prefetches/{instance_id:(?s:.+)}/{request_id:[^/]+}",
			Handle:   s.handlePrefetchStatus,
			Response: "Prefetched",
			Errors:   []int{404, 422, 502, 503},
			Summary:  "Get the status of a prefetch (the MP server reports completion once, then discards the status)",
		}),
	}
}

// bodyPrefetch is the body of POST /cache/prefetches.
var bodyPrefetch = slices.Concat(rest.Schema{fieldInstanceID}, promptFields, rest.Schema{fieldEventID, fieldUnpolled})

// fieldUnpolled tells the leader that a prefetch is for a pin, whose client does not learn the request ID and so cannot
// poll. Only replicas set it, so the reference omits it.
var fieldUnpolled = rest.Field{Name: "kvctrl_unpolled", Kind: rest.KindBool}

// prefetchResponse is the response of POST /cache/prefetches. It includes the MP server's own response.
type prefetchResponse struct {
	Server string `json:"instance_id"`
	client.Submitted
	EventID string `json:"event_id"` // the operation ID
}

// prefetchMutation returns the mutation for POST /cache/prefetches, which asks one MP server to load a prompt's chunks
// into L1. The mutation completes when the server has accepted the request, before the chunks are loaded.
func (s *Server) prefetchMutation(opts replica.RequestOptions, body rest.Values) (*replica.Mutation, error) {
	request, err := s.prefetchRequest(body)
	if err != nil {
		return nil, err
	}
	server := request.Server
	unpolled := request.Unpolled
	execute := func(ctx context.Context, request servers.Request) (client.Submitted, error) {
		start := s.opts.Now()
		outcome, err := s.opts.Commander.Prefetch(ctx, request)
		s.countPrefetch(server, outcome, err, s.opts.Now().Sub(start), unpolled)
		return outcome, err
	}
	toResponse := func(operationID string, outcome client.Submitted) any {
		outcome.Status = cmp.Or(outcome.Status, "submitted")
		return prefetchResponse{Server: server, Submitted: outcome, EventID: operationID}
	}
	mutation, err := newCommandMutation(s, opts, request, body, execute, toResponse)
	if err != nil {
		return nil, err
	}
	respond := mutation.Outcome
	mutation.Outcome = func(operation registry.Event) (int, any, error) { // The leader has not counted this one.
		outcome, err := servers.ResultOf[client.Submitted](operation)
		took := time.Duration(operation.Finished-operation.Created) * time.Microsecond
		s.countPrefetch(server, outcome, err, took, unpolled)
		return respond(operation)
	}
	return mutation, nil
}

// prefetchRequest converts the body of a prefetch.
func (s *Server) prefetchRequest(body rest.Values) (servers.Request, error) {
	request := servers.Request{
		Kind: registry.CommandPrefetch, Server: body["instance_id"].Str, Unpolled: body[fieldUnpolled.Name].Boolean,
	}
	named, err := namedFromBody(body)
	if err = cmp.Or(err, requireWorld(body, named)); err != nil {
		return request, err
	}
	prompt := promptFromBody(body)
	switch {
	case named.numKeys == 0:
		err = s.resolveModel(&prompt, request.Server)
	case len(named.groups) > 1:
		err = valueError("keys must name the same model, world size, cache_salt and tags", []byte("null"), "body")
	case named.groups[0].World == 0:
		err = valueError("the keys' kv_rank packs no world size; pass keys as the directory lists them",
			[]byte("null"), "body")
	default:
		group := named.groups[0]
		prompt = wire.Lookup{Model: group.Model, Salt: group.Salt, Tags: group.Tags, World: group.World}
		request.Named = []chunks.Prompt{group.Prompt}
	}
	if err != nil {
		return request, err
	}
	request.Prompt = toServerPrompt(prompt)
	if prompt.Tags.Suffix() == "" {
		request.ChooseSuffix = s.suffixChooser(prompt)
	}
	return request, nil
}

// countPrefetch adds the result of a prefetch to the metrics, unless it was refused or is unknown. One that no
// client can poll never counts as pending or abandoned.
func (s *Server) countPrefetch(server string, outcome client.Submitted, err error, took time.Duration, unpolled bool) {
	if unpolled {
		outcome.ID = ""
	}
	switch {
	case err == nil:
		s.prefetches.recordSubmission(server, outcome, took, s.opts.Now())
	case errors.As(err, new(*lifecycle.CommandError)):
		s.prefetches.submissions.WithLabelValues("server_error").Inc()
	}
}

// handlePrefetchStatus handles GET /cache/prefetches/{instance_id}/{request_id}. It proxies the request to the MP
// server, without involving the leader, and counts the result in the prefetch metrics.
func (s *Server) handlePrefetchStatus(w http.ResponseWriter, r *http.Request) error {
	id := prefetchID{serverID: mux.Vars(r)["instance_id"], requestID: mux.Vars(r)["request_id"]}
	var server directory.Server
	err := s.checkCurrent(r.Context(), replica.DefaultHold, func() (err error) {
		server, err = servers.Registered(s.opts.Directory, id.serverID)
		return err
	})
	if err != nil {
		return err
	}
	release, err := s.AdmitFor(share.Target{Member: server.ID})
	if err != nil {
		return err
	}
	defer release()
	ctx, cancel := context.WithTimeout(r.Context(), client.DefaultDeadline)
	defer cancel()
	status, body, err := s.opts.Servers.Prefetched(ctx, server, id.requestID)
	var progress struct {
		Status    string
		TotalKeys int64 `json:"total_keys"`
		FoundKeys int64 `json:"found_keys"`
	}
	_ = json.Unmarshal(body, &progress) // Only the metrics need these fields. The client gets the body in any case.
	result := "server_error"
	switch {
	case err == nil && status == http.StatusNotFound:
		result = "unknown_request"
	case err == nil && status == http.StatusOK && progress.Status == "completed":
		result = "completed"
	case err == nil && status == http.StatusOK:
		result = "pending"
	}
	s.prefetches.recordPoll(id, result, progress.TotalKeys, progress.FoundKeys, s.opts.Now())
	if err != nil {
		return fmt.Errorf("prefetch status from %s failed: %w", servers.Quote(id.serverID), err)
	}
	return s.WriteJSON(w, status, json.RawMessage(body))
}
