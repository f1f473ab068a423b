package mpmodel

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
)

// maxPrefetchJobs bounds the job table, which has no bound in LMCache. At the limit, completed jobs are dropped.
const maxPrefetchJobs = 10_000

// prefetchJob is an accepted POST /cache/prefetches.
type prefetchJob struct {
	prompt Prompt // the objects to load; empty once the job has completed
	load   *load  // nil unless the job is running
	PrefetchResult
}

// PrefetchResult is the state of a prefetch.
type PrefetchResult struct {
	Completed            bool
	FoundKeys, TotalKeys int
}

// NoLayout returns LMCache's error for a prefetch whose engine is not connected.
func NoLayout(model string, worldSize int) error {
	return fmt.Errorf("no layout registered for model_name='%s' world_size=%d; the model has not allocated KV cache "+
		"on this node yet", model, worldSize)
}

// Prefetch handles POST /cache/prefetches, and returns the ID of the new job. The ID is empty if the prompt has no
// complete chunk. An error stands for a 503 response.
func (s *Server) Prefetch(now time.Time, prompt Prompt) (id string, err error) {
	s.Advance(now)
	if engine, _ := s.Engine(prompt.Engine.Model); engine != prompt.Engine || !s.Connected(engine.Model) {
		return "", NoLayout(prompt.Engine.Model, prompt.Engine.Ranks)
	}
	if len(prompt.Chunks) == 0 {
		return "", nil
	}
	if len(s.jobs) >= maxPrefetchJobs {
		maps.DeleteFunc(s.jobs, func(_ string, j *prefetchJob) bool { return j.Completed })
	}
	if len(s.jobs) >= maxPrefetchJobs {
		return "", errors.New("too many prefetches are already running")
	}
	job := &prefetchJob{TotalKeys: len(prompt.Parts)}
	if prompt.Engine.Attention == Full { // LMCache plans no load at all if an object group has a window.
		job.prompt = prompt
	}
	s.counters.Prefetches++
	id = fmt.Sprintf("%s-%d-%d", s.cfg.ID, s.cfg.Incarnation, s.counters.Prefetches)
	s.jobs[id] = job
	if s.hangPrefetches {
		s.hungJobs = append(s.hungJobs, job)
	} else {
		s.startPrefetch(job)
	}
	return id, nil
}

func (s *Server) startPrefetch(job *prefetchJob) {
	job.load = s.startLoad(job.prompt, prefetchLoad)
	s.runningJobs = append(s.runningJobs, job)
	s.completePrefetches()
}

// completePrefetches completes the jobs whose transfers have ended. Only complete chunks count as found.
func (s *Server) completePrefetches() {
	s.runningJobs = slices.DeleteFunc(s.runningJobs, func(job *prefetchJob) bool {
		l := job.load
		if !l.ended(s.now) {
			return false
		}
		s.admit(l)
		var hits []Part
		perChunk := l.prompt.Engine.objectsPerChunk()
		for start := 0; start < len(l.locked); start += perChunk {
			if !slices.Contains(l.locked[start:start+perChunk], nil) {
				hits = append(hits, l.prompt.Parts[start:start+perChunk]...)
			}
		}
		s.access(s.l1, hits)
		s.unlockLoad(l)
		s.evictAfterWrite()
		job.prompt = Prompt{}
		job.load = nil
		job.Completed = true
		job.FoundKeys = len(hits)
		return true
	})
}

// PollPrefetch handles GET /cache/prefetches/{id}. It returns the result of a job once, and then drops the job.
func (s *Server) PollPrefetch(now time.Time, id string) (result PrefetchResult, known bool) {
	s.Advance(now)
	job := s.jobs[id]
	if job == nil {
		return PrefetchResult{}, false
	}
	if job.Completed {
		delete(s.jobs, id)
	}
	return job.PrefetchResult, true
}

// HangPrefetches makes new prefetches stay pending, as they do behind a stalled storage backend. With hang set to
// false, it starts the jobs that were waiting.
func (s *Server) HangPrefetches(now time.Time, hang bool) {
	s.Advance(now)
	s.hangPrefetches = hang
	if !hang && !s.stopped {
		for _, job := range s.hungJobs {
			s.startPrefetch(job)
		}
		s.hungJobs = nil
	}
}
