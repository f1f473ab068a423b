package api

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/registry"
)

// This file supplies a purge with what the index cannot show: the results of scan sidecars, and the engines' caches.

// bodyCheckIn is the body of POST /cache/purge-scans, a diskscan.CheckIn.
var bodyCheckIn = rest.Schema{
	{Name: "instance_id", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Doc: "The MP server whose disk the sidecar scans."},
	{Name: "adapter", Kind: rest.KindString, Words: l2type.ScannableNames(),
		Doc: "The disk's adapter, if it is known."},
	{Name: "results", Kind: rest.KindAny, Doc: "What the sidecar has found for the open searches.",
		Shape: map[string]any{"type": "array", "items": map[string]any{"type": "object"}}},
}

func (s *Server) purgeScanRoutes() []replica.Route {
	return []replica.Route{
		s.readRoute(diskscan.SearchPath, s.handlePurgeActivity, "PurgeActivity",
			"Check whether a purge is running, for kvctrld scan --every"),
		{
			Method: "POST", Path: diskscan.SearchPath, Fleet: true, Mutate: s.checkInMutation, Body: bodyCheckIn,
			Params: replica.AdminParams, Response: "PurgeSearches", Errors: []int{400, 413, 422, 503, 504},
			Summary: "Get the searches of the running purges and report their results, for kvctrld scan --every",
		},
	}
}

// handlePurgeActivity handles GET /cache/purge-scans.
func (s *Server) handlePurgeActivity(w http.ResponseWriter, _ *http.Request) error {
	isPurge := func(job directory.Job) bool { return job.Kind == registry.CommandPurge }
	running := slices.ContainsFunc(s.opts.Directory.ActiveJobs(), isPurge)
	return s.WriteJSON(w, http.StatusOK, diskscan.PurgeActivity{Running: running})
}

// checkInMutation returns the idempotent mutation for POST /cache/purge-scans.
func (s *Server) checkInMutation(opts replica.RequestOptions, body rest.Values) (*replica.Mutation, error) {
	checkIn := diskscan.CheckIn{Instance: body["instance_id"].Str, Adapter: body["adapter"].Str}
	if results := body["results"]; results.Present {
		if err := json.Unmarshal(results.Raw, &checkIn.Results); err != nil {
			return nil, badRequest("invalid results: " + err.Error())
		}
	}
	for _, r := range checkIn.Results {
		if min(r.Files, r.Bytes, r.Leftovers) < 0 || max(r.Files, r.Leftovers) > purge.MaxFoundKeys {
			return nil, badRequest("invalid results: a count is out of range")
		}
	}
	return &replica.Mutation{
		What:    fmt.Sprintf("the scan results of MP server %.80q", checkIn.Instance),
		Longest: cmp.Or(opts.Timeout, replica.DefaultHold),
		Repeats: true,
		Act: func(context.Context) (int, any, error) {
			return http.StatusOK, diskscan.Searches{Open: s.opts.Commander.Inspector().CheckIn(checkIn)}, nil
		},
	}, nil
}

// purgedInEngines returns a warning for each engine whose KV events show blocks that a purge selects, and one
// for all in-process engines if they hold any chunks.
func (s *Server) purgedInEngines(filter purge.Filter) (warnings []purge.Finding) {
	if keys := s.opts.State.Registry().Totals().Keys; keys > 0 {
		warnings = append(warnings, purge.Finding{Reason: purge.InProcessEngines, Keys: keys})
	}
	if s.opts.Engines == nil {
		return warnings
	}
	var salt *string
	if filter.BySalt {
		salt = &filter.Salt
	}
	pods := s.opts.PodMap()
	for _, holding := range s.opts.Engines.Holdings(salt) {
		engine := []routers.EnginePrefix{{Pod: holding.Pod, Model: holding.Model}}
		pods.AssignServers(engine)
		if filter.Model == "" || pods.MayRunModel(&engine[0], filter.Model) {
			warnings = append(warnings, purge.Finding{
				Reason: purge.EngineCache, Subject: holding.Pod, Error: fmt.Sprintf("%d blocks", holding.Blocks),
			})
		}
	}
	return warnings
}
