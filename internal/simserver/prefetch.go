package simserver

import (
	"encoding/json"
	"net/http"
	"slices"
	"time"

	"github.com/google/uuid"
)

// maxLoads is how many prefetches can be under way, and how many can wait until somebody asks about them.
const maxLoads = 1000

// load is a prefetch. What it has found is in memory once it has arrived.
type load struct {
	parts   []part
	total   int // of which parts were found
	arrives time.Time
}

type part struct {
	object
	of *chunk
}

func (s *Server) prefetch(w http.ResponseWriter, r *http.Request) {
	var ask struct {
		Model  string  `json:"model_name"`
		World  int     `json:"world_size"`
		Tokens []int64 `json:"token_ids"`
		Salt   string  `json:"cache_salt"`
		Tags   map[string]string
	}
	if err := json.NewDecoder(r.Body).Decode(&ask); err != nil {
		refuse(w, 422, "%v", err)
		return
	}
	if ask.Model != s.opts.Model || ask.World != s.opts.Ranks {
		refuse(w, 503, "no layout registered for model_name='%s' world_size=%d; the model has not allocated KV cache "+
			"on this node yet", ask.Model, ask.World)
		return
	}
	all := s.chunksOf(ask.Tokens)
	if len(all) == 0 {
		answer(w, 202, map[string]any{"chunks": 0, "status": "noop"})
		return
	}
	l := &load{total: len(all) * s.opts.Ranks, arrives: s.opts.Clock.Now()}
	if ask.Salt == s.opts.Salt && len(ask.Tags) == 0 {
		s.find(all, l)
	}
	id := uuid.NewString()
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.loading) >= maxLoads {
		refuse(w, 503, "%d prefetches are under way", maxLoads)
		return
	}
	s.stats.Prefetches++
	if len(s.loads) >= maxLoads {
		clear(s.loads)
	}
	s.loads[id], s.loading = l, append(s.loading, l)
	s.arrive()
	answer(w, 202, map[string]any{"request_id": id, "chunks": len(all), "status": "submitted"})
}

// find notes the parts of chunks that the server has itself, and those that others have in memory.
func (s *Server) find(all []chunk, l *load) {
	var elsewhere []part
	s.mu.Lock()
	for i := range all {
		for rank := range s.opts.Ranks {
			p := part{object{all[i].hash, rank}, &all[i]}
			if s.l1.at[p.object] != nil || s.l2.at[p.object] != nil {
				l.parts = append(l.parts, p)
			} else {
				elsewhere = append(elsewhere, p)
			}
		}
	}
	s.mu.Unlock()
	if s.opts.Peers == nil {
		return
	}
	for _, peer := range s.opts.Peers() {
		if peer != s && len(elsewhere) > 0 {
			elsewhere = peer.send(elsewhere, l)
		}
	}
}

// send adds to a load of another server what this one has in memory, and returns the rest. It sends to one server after
// the other.
func (s *Server) send(wanted []part, l *load) (missing []part) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range wanted {
		if s.l1.at[p.object] != nil {
			l.parts = append(l.parts, p)
		} else {
			missing = append(missing, p)
		}
	}
	if bytes := int64(len(wanted)-len(missing)) * s.opts.ChunkBytes; bytes > 0 && s.opts.Link > 0 {
		if now := s.opts.Clock.Now(); s.sent.Before(now) {
			s.sent = now
		}
		s.sent = s.sent.Add(time.Duration(float64(bytes) / float64(s.opts.Link) * float64(time.Second)))
		if l.arrives.Before(s.sent) {
			l.arrives = s.sent
		}
	}
	return missing
}

// arrive puts into memory what has been loaded by now. The caller holds mu.
func (s *Server) arrive() {
	if len(s.loading) == 0 {
		return
	}
	now := s.opts.Clock.Now()
	s.loading = slices.DeleteFunc(s.loading, func(l *load) bool {
		if l.arrives.After(now) {
			return false
		}
		for _, p := range l.parts {
			s.l2.use(p.object)
			if s.l1.put(p.object) {
				s.reports.store(s, s.l1, p.object, p.of)
			}
		}
		for _, p := range slices.Backward(l.parts) { // as in touch
			s.l1.use(p.object)
		}
		s.evict()
		return true
	})
}

// prefetched tells once that a prefetch is completed.
func (s *Server) prefetched(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	id := r.PathValue("id")
	l, known := s.loads[id]
	if !known {
		refuse(w, 404, "unknown prefetch request_id='%s' (already completed or never submitted)", id)
		return
	}
	if s.arrive(); slices.Contains(s.loading, l) {
		answer(w, 200, map[string]any{"request_id": id, "status": "pending"})
		return
	}
	delete(s.loads, id)
	answer(w, 200,
		map[string]any{"request_id": id, "status": "completed", "found_keys": len(l.parts), "total_keys": l.total})
}
