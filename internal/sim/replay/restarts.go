package replay

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"time"
)

// Restarts performs a rolling restart. Each server in turn stops taking requests, finishes those that it has, and
// comes back with an empty cache.
type Restarts struct {
	Every time.Duration // trace time between two restarts, unless a restart takes longer
	Away  time.Duration // trace time for which a server is down
	// Drain and Warm run a drain before each restart and a warm-up after it. During these jobs the trace runs in real
	// time, so that a job competes with a realistic amount of traffic.
	Drain, Warm bool
	Ask         *Query // the client for the jobs
	Clock       *Clock

	Restarted  int           // number of restarted servers
	Copied     int64         // bytes copied by all jobs
	Longest    time.Duration // duration of the longest job
	FailedJobs int

	left []step
}

// step is one phase of a restart. It is called before each request until it is done.
type step func(ctx context.Context, at time.Duration) (done bool, err error)

// Go advances the rolling restart to a time of the trace.
func (r *Restarts) Go(ctx context.Context, f *Fleet, at time.Duration) error {
	if r.left == nil {
		for i := range f.servers {
			r.left = append(r.left, r.steps(f, i)...)
		}
	}
	for len(r.left) > 0 {
		if done, err := r.left[0](ctx, at); err != nil || !done {
			return err
		}
		r.left = r.left[1:]
	}
	return nil
}

func (r *Restarts) steps(f *Fleet, i int) []step {
	s, back := f.servers[i], time.Duration(0)
	all := []step{func(_ context.Context, at time.Duration) (bool, error) {
		return at >= r.Every*time.Duration(i+1), nil
	}}
	if r.Drain {
		all = append(all, r.jobStep("drain", s))
	}
	all = append(all, func(_ context.Context, at time.Duration) (bool, error) {
		if s.away = true; s.now != nil || len(s.waiting) > 0 {
			return false, nil
		}
		back = at + r.Away
		return true, f.end(i)
	}, func(ctx context.Context, at time.Duration) (bool, error) {
		if at < back {
			return false, nil
		}
		s.away = false
		r.Restarted++
		return true, f.begin(ctx, i)
	})
	if r.Warm {
		all = append(all, r.jobStep("warm", s))
	}
	return all
}

// jobStep starts a job on a server and polls it until it has finished. kind is "drain" or "warm".
func (r *Restarts) jobStep(kind string, s *server) step {
	var id string
	var start time.Time
	return func(ctx context.Context, _ time.Duration) (bool, error) {
		if id == "" {
			if start.IsZero() {
				r.Clock.Real(true)
				start = time.Now()
			}
			var created struct {
				ID string `json:"event_id"`
			}
			path := "/instances/" + url.PathEscape(s.ID()) + "/" + kind
			err := r.Ask.call(ctx, orderLimit, http.MethodPost, path, []byte("{}"), &created)
			if id = created.ID; err == nil && id == "" {
				err = fmt.Errorf("no replica can %s %s", kind, s.ID())
			}
			return false, err
		}
		var job struct {
			Status, Detail string
			Copied         int64 `json:"copied_bytes"`
		}
		if err := r.Ask.call(ctx, orderLimit, http.MethodGet, "/events/"+url.PathEscape(id), nil, &job); err != nil {
			return false, err
		}
		switch job.Status {
		case "pending", "running", "": // The status is empty if this replica does not know the job yet.
			return false, nil
		case "interrupted": // Below format level 4, a new leader continues the job under a new ID.
			id, r.Copied = "", r.Copied+job.Copied
			return false, nil
		case "failed": // The restart goes ahead, and the hit rate shows the cost.
			r.FailedJobs++
		case "done", "partial":
		default:
			return false, fmt.Errorf("%s %s: %s: %s", kind, s.ID(), job.Status, job.Detail)
		}
		r.Clock.Real(false)
		r.Copied += job.Copied
		r.Longest = max(r.Longest, time.Since(start))
		return true, nil
	}
}

// end ends a server's process, and puts an empty one in its place.
func (f *Fleet) end(i int) error {
	if f.started {
		if err := f.servers[i].Stop(); err != nil {
			return err
		}
	}
	s, err := f.all.Renew(i)
	f.servers[i].Server = s
	return err
}

// begin starts a server's new process.
func (f *Fleet) begin(ctx context.Context, i int) error {
	if !f.started {
		return nil
	}
	return f.servers[i].Start(ctx)
}
