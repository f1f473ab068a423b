package simserver

import (
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strconv"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// maxDelete is how many keys LMCache takes in one request.
const maxDelete = 10_000

// handler is the server's own HTTP port, as far as coordinators use it.
func (s *Server) handler() http.Handler {
	m := http.NewServeMux()
	m.HandleFunc("GET /healthcheck", func(w http.ResponseWriter, _ *http.Request) {
		answer(w, 200, map[string]string{"status": "healthy"})
	})
	m.HandleFunc("DELETE /cache/objects", s.deleteObjects)
	m.HandleFunc("GET /cache/objects", s.listObjects)
	m.HandleFunc("POST /cache/prefetches", s.prefetch)
	m.HandleFunc("GET /cache/prefetches/{id}", s.prefetched)
	return m
}

func answer(w http.ResponseWriter, status int, v any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(v) // an error means that the client has gone
}

func refuse(w http.ResponseWriter, status int, format string, args ...any) {
	answer(w, status, map[string]string{"detail": fmt.Sprintf(format, args...)})
}

func appendText(b []byte, text string) []byte {
	quoted, err := json.Marshal(text)
	if err != nil {
		panic("bug: a string as JSON: " + err.Error())
	}
	return append(b, quoted...)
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

// objectOf returns the object that a key names, if the server could have it. It has none with tags.
func (s *Server) objectOf(k key) (o object, ok bool) {
	hash, err := hex.DecodeString(k.Hash)
	rank := int(k.Rank >> 16 & 0xff)
	ours := k.Model == s.opts.Model && k.Salt == s.opts.Salt && len(k.Tags) == 0 && k.Group == 0
	return object{string(hash), rank}, err == nil && ours && k.Rank == chunks.KVRank(s.opts.Ranks, rank)
}

func (s *Server) deleteObjects(w http.ResponseWriter, r *http.Request) {
	var ask struct {
		Keys    []key
		Tier    string
		Adapter *string
	}
	if err := json.NewDecoder(r.Body).Decode(&ask); err != nil {
		refuse(w, 422, "%v", err)
		return
	}
	def(&ask.Tier, "l2")
	switch {
	case len(ask.Keys) > maxDelete:
		refuse(w, 400, "too many keys in a single request (limit=%d, got=%d)", maxDelete, len(ask.Keys))
		return
	case ask.Adapter != nil && *ask.Adapter != s.opts.Adapter && ask.Tier != "l1":
		refuse(w, 404, "no L2 adapter matches %q", *ask.Adapter)
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stats.Deletes++
	deleted := 0
	for _, t := range s.tiers {
		if ask.Tier != "all" && ask.Tier != t.name {
			continue
		}
		for _, k := range ask.Keys {
			o, known := s.objectOf(k)
			had := known && t.remove(o)
			if had {
				s.reports.remove(s, t, o)
			}
			if had || t == s.l2 { // which does not know what it had
				deleted++
			}
		}
	}
	answer(w, 200, map[string]any{"deleted": deleted, "skipped": 0, "ok": true})
}

// listObjects lists L2 in the order of hashes and ranks.
func (s *Server) listObjects(w http.ResponseWriter, r *http.Request) {
	q := r.URL.Query()
	if a := q.Get("adapter"); a != "" && a != s.opts.Adapter {
		refuse(w, 404, "no L2 adapter matches %q", a)
		return
	}
	if s.opts.Adapter != "s3" {
		refuse(w, 503, "L2 adapter '%s' does not support listing", s.opts.Adapter)
		return
	}
	size, err := strconv.Atoi(q.Get("page_size"))
	if err != nil || size < 1 || size > 5000 {
		size = 500
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	type entry struct {
		Key  json.RawMessage `json:"key"`
		Size int64           `json:"size_bytes"`
	}
	all := make([]string, 0, len(s.l2.at))
	for o := range s.l2.at {
		all = append(all, string(s.appendKey(nil, o)))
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
	answer(w, 200, map[string]any{"adapter": s.opts.Adapter, "shared": false, "entries": page, "next_page_token": next})
}
