package simserver

import (
	"encoding/json"
	"maps"
	"net/http"
	"slices"
	"time"

	"github.com/google/uuid"
)

// maxPrefetchJobs bounds the job table, which has no bound in LMCache. At the limit, completed jobs are dropped.
const maxPrefetchJobs = 10_000

// prefetchJob is an accepted POST /cache/prefetches.
type prefetchJob struct {
	engine    *Engine
	parts     []part // the objects to load; nil once the job has completed
	load      *load  // nil unless the job is running
	completed bool
	foundKeys int
	totalKeys int
}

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
		reject(w, 503, "no layout registered for model_name='%s' world_size=%d; the model has not allocated KV cache "+
			"on this node yet", req.Model, req.WorldSize)
		return
	}
	parts := engine.partsOf(req.Tokens)
	if len(parts) == 0 {
		respond(w, 202, map[string]any{"chunks": 0, "status": "noop"})
		return
	}
	job := &prefetchJob{engine: engine, totalKeys: len(parts)}
	// LMCache plans no load at all if an object group has a sliding window. No server has another salt or any tags.
	if !engine.hybrid && req.Salt == s.opts.Salt && len(req.Tags) == 0 {
		job.parts = parts
	}
	id := uuid.NewString()
	accepted, hung := s.addJob(id, job)
	if !accepted {
		reject(w, 503, "%d prefetches are already running", maxPrefetchJobs)
		return
	}
	if !hung {
		s.startPrefetch(job)
	}
	chunks := len(parts) / engine.partsPerChunk()
	respond(w, 202, map[string]any{"request_id": id, "chunks": chunks, "status": "submitted"})
}

// addJob adds a job to the job table. If hung is true, HangPrefetches starts the job later.
func (s *Server) addJob(id string, job *prefetchJob) (accepted, hung bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.jobs) >= maxPrefetchJobs {
		maps.DeleteFunc(s.jobs, func(_ string, j *prefetchJob) bool { return j.completed })
	}
	if len(s.jobs) >= maxPrefetchJobs {
		return false, false
	}
	s.stats.Prefetches++
	s.jobs[id] = job
	if s.hangPrefetches {
		s.hungJobs = append(s.hungJobs, job)
	}
	return true, s.hangPrefetches
}

func (s *Server) startPrefetch(job *prefetchJob) {
	l := job.engine.startLoad(job.parts, prefetchLoad)
	s.mu.Lock()
	defer s.mu.Unlock()
	job.load = l
	s.runningJobs = append(s.runningJobs, job)
	s.advance()
}

// completePrefetches completes the jobs whose transfers have ended. The caller holds mu.
func (s *Server) completePrefetches(now time.Time) {
	s.runningJobs = slices.DeleteFunc(s.runningJobs, func(job *prefetchJob) bool {
		if job.load.completesAt.After(now) {
			return false
		}
		job.foundKeys = len(s.completeLoad(job.load))
		s.unlockLoad(job.load, 0)
		s.evictAfterWrite()
		job.completed = true
		job.parts = nil
		job.load = nil
		return true
	})
}

// pollPrefetch handles GET /cache/prefetches/{id}. It returns the result of a job once, and then drops the job.
func (s *Server) pollPrefetch(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.advance()
	id := r.PathValue("id")
	job := s.jobs[id]
	switch {
	case job == nil:
		reject(w, 404, "unknown prefetch request_id='%s' (already completed or never submitted)", id)
	case !job.completed:
		respond(w, 200, map[string]any{"request_id": id, "status": "pending"})
	default:
		delete(s.jobs, id)
		respond(w, 200, map[string]any{
			"request_id": id, "status": "completed", "found_keys": job.foundKeys, "total_keys": job.totalKeys,
		})
	}
}

// HangPrefetches makes new prefetches stay pending, as they do behind a stalled storage backend. Heartbeats and reports
// continue. HangPrefetches(false) starts the jobs that were waiting.
func (s *Server) HangPrefetches(hang bool) {
	s.mu.Lock()
	s.hangPrefetches = hang
	var resumed []*prefetchJob
	if !hang {
		resumed = s.hungJobs
		s.hungJobs = nil
	}
	s.mu.Unlock()
	for _, job := range resumed {
		s.startPrefetch(job)
	}
}
