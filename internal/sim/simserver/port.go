package simserver

import (
	"cmp"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// maxDelete is how many keys LMCache takes in one request.
const maxDelete = 10_000

// routes returns the part of LMCache's HTTP API that coordinators use.
func (s *Server) routes() http.Handler {
	m := http.NewServeMux()
	m.HandleFunc("GET /healthcheck", func(w http.ResponseWriter, _ *http.Request) {
		respond(w, 200, map[string]string{"status": "healthy"})
	})
	m.HandleFunc("GET /lmc_version", func(w http.ResponseWriter, _ *http.Request) { respond(w, 200, "0.5.7.post1") })
	m.HandleFunc("GET /status", s.status)
	m.HandleFunc("GET /metrics", s.metrics)
	m.HandleFunc("DELETE /cache/objects", s.deleteObjects)
	m.HandleFunc("GET /cache/objects", s.listObjects)
	m.HandleFunc("POST /cache/prefetches", s.submitPrefetch)
	m.HandleFunc("GET /cache/prefetches/{id}", s.pollPrefetch)
	return m
}

func respond(w http.ResponseWriter, status int, v any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(v) // an error means that the client has gone
}

func reject(w http.ResponseWriter, status int, format string, args ...any) {
	respond(w, status, map[string]string{"detail": fmt.Sprintf(format, args...)})
}

// status handles GET /status.
func (s *Server) status(w http.ResponseWriter, _ *http.Request) {
	s.mu.Lock()
	s.refreshInstantPeers()
	status := s.cache.Status(s.now())
	s.mu.Unlock()
	w.Header().Set("Date", time.Now().Add(s.opts.ClockSkew).UTC().Format(http.TimeFormat))
	respond(w, 200, json.RawMessage(status.JSON()))
}

// key is LMCache's name for an object.
type key struct {
	Hash  string `json:"chunk_hash_hex"`
	Model string `json:"model_name"`
	Rank  int64  `json:"kv_rank"`
	Group int64  `json:"object_group_id"`
	Salt  string `json:"cache_salt"`
	Tags  map[string]string
}

// objectOf returns the object that a key names. An invalid key yields an object that no server has.
func (s *Server) objectOf(k key) mpmodel.Object {
	hash, err := hex.DecodeString(k.Hash)
	rank := int(k.Rank >> 16 & 0xff)
	if err != nil || k.Rank != chunks.KVRank(s.opts.Ranks, rank) {
		return mpmodel.Object{}
	}
	salt := saltWithTags(k.Salt, k.Tags)
	return mpmodel.Object{Model: k.Model, Salt: salt, Hash: string(hash), Rank: rank, Group: int(k.Group)}
}

// deleteObjects handles DELETE /cache/objects. Locked L1 objects are skipped, unless the request has force.
func (s *Server) deleteObjects(w http.ResponseWriter, r *http.Request) {
	var req struct {
		Keys    []key
		Tier    string
		Adapter *string
		Force   bool
	}
	if err := json.NewDecoder(r.Body).Decode(&req); err != nil {
		reject(w, 422, "%v", err)
		return
	}
	req.Tier = cmp.Or(req.Tier, "l2")
	switch {
	case len(req.Keys) > maxDelete:
		reject(w, 400, "too many keys in a single request (limit=%d, got=%d)", maxDelete, len(req.Keys))
		return
	case req.Adapter != nil && *req.Adapter != s.opts.Adapter && req.Tier != "l1":
		reject(w, 404, "no L2 adapter matches %q", *req.Adapter)
		return
	}
	objects := make([]mpmodel.Object, len(req.Keys))
	for i, k := range req.Keys {
		objects[i] = s.objectOf(k)
	}
	s.mu.Lock()
	deleted, skipped := s.cache.Delete(s.now(), objects, req.Tier, req.Force)
	s.mu.Unlock()
	respond(w, 200, map[string]any{"deleted": deleted, "skipped": skipped, "ok": true})
}

// listObjects lists L2 in the order of hashes and ranks.
func (s *Server) listObjects(w http.ResponseWriter, r *http.Request) {
	q := r.URL.Query()
	if a := q.Get("adapter"); a != "" && a != s.opts.Adapter {
		reject(w, 404, "no L2 adapter matches %q", a)
		return
	}
	if s.opts.Adapter != "s3" {
		reject(w, 503, "L2 adapter '%s' does not support listing", s.opts.Adapter)
		return
	}
	size, err := strconv.Atoi(q.Get("page_size"))
	if err != nil || size < 1 || size > 5000 {
		size = 500
	}
	s.mu.Lock()
	objects := slices.Collect(s.cache.Objects(mpmodel.L2))
	s.mu.Unlock()
	type entry struct {
		Key  json.RawMessage `json:"key"`
		Size int64           `json:"size_bytes"`
	}
	keys := mpmodel.KeyEncoder{Ranks: s.opts.Ranks}
	all := make([]string, len(objects))
	for i, o := range objects {
		all[i] = string(keys.Append(nil, o))
	}
	slices.Sort(all)
	from, _ := slices.BinarySearch(all, q.Get("page_token"))
	page := []entry{}
	for _, k := range all[from:min(from+size, len(all))] {
		page = append(page, entry{json.RawMessage(k), s.opts.ChunkBytes})
	}
	var next any
	if from+size < len(all) {
		next = all[from+size]
	}
	respond(w, 200, map[string]any{
		"adapter": s.opts.Adapter, "shared": false, "entries": page, "next_page_token": next,
	})
}
