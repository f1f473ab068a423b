package simserver

import (
	"encoding/json"
	"fmt"
	"net/http"

	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// submitPrefetch handles POST /cache/prefetches.
func (s *Server) submitPrefetch(w http.ResponseWriter, r *http.Request) {
	var req struct {
		Model     string  `json:"model_name"`
		WorldSize int     `json:"world_size"`
		Tokens    []int64 `json:"token_ids"`
		Salt      string  `json:"cache_salt"`
		Tags      map[string]string
	}
	if err := json.NewDecoder(r.Body).Decode(&req); err != nil {
		reject(w, 422, "%v", err)
		return
	}
	engine := s.Engine(req.Model)
	if engine == nil || req.WorldSize != s.opts.Ranks {
		reject(w, 503, "%v", mpmodel.NoLayout(req.Model, req.WorldSize))
		return
	}
	prompt := mpmodel.NewPrompt(s.hasher, engine.spec, saltWithTags(req.Salt, req.Tags), req.Tokens)
	s.mu.Lock()
	s.refreshInstantPeers()
	id, err := s.cache.Prefetch(s.now(), prompt)
	s.mu.Unlock()
	switch {
	case err != nil:
		reject(w, 503, "%v", err)
	case id == "":
		respond(w, 202, map[string]any{"chunks": 0, "status": "noop"})
	default:
		respond(w, 202, map[string]any{"request_id": id, "chunks": len(prompt.Chunks), "status": "submitted"})
	}
}

// saltWithTags returns the salt under which the model looks up a key. No simulated engine stores keys with tags, so
// such a key gets a salt that matches nothing.
func saltWithTags(salt string, tags map[string]string) string {
	if len(tags) == 0 {
		return salt
	}
	return fmt.Sprint(salt, "\x00", tags)
}

// pollPrefetch handles GET /cache/prefetches/{id}.
func (s *Server) pollPrefetch(w http.ResponseWriter, r *http.Request) {
	id := r.PathValue("id")
	s.mu.Lock()
	result, known := s.cache.PollPrefetch(s.now(), id)
	s.mu.Unlock()
	switch {
	case !known:
		reject(w, 404, "unknown prefetch request_id='%s' (already completed or never submitted)", id)
	case !result.Completed:
		respond(w, 200, map[string]any{"request_id": id, "status": "pending"})
	default:
		respond(w, 200, map[string]any{
			"request_id": id, "status": "completed", "found_keys": result.FoundKeys, "total_keys": result.TotalKeys,
		})
	}
}

// HangPrefetches makes new prefetches stay pending, as they do behind a stalled storage backend. Heartbeats and reports
// continue. HangPrefetches(false) starts the jobs that were waiting.
func (s *Server) HangPrefetches(hang bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refreshInstantPeers()
	s.cache.HangPrefetches(s.now(), hang)
}
