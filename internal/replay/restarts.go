package replay

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"time"
)

// Restarts are a rolling restart: one server after the other takes no more requests, ends when it has computed those
// that it has, and comes back with an empty memory.
type Restarts struct {
	Every time.Duration // from one to the next in the trace's time, unless one takes longer
	Away  time.Duration // until a server is back
	// Drain and Warm have Ask's replicas drain each server before, and warm it afterwards. Meanwhile, the trace passes
	// in real time, so that they have as much of it as they would have there.
	Drain, Warm bool
	Ask         *Query
	Clock       *Clock

	Restarted int           // servers
	Copied    int64         // bytes, by draining and warming
	Longest   time.Duration // that one of them took

	left []step
}

// step is a part of a restart. It is called before each request until it is done.
type step func(ctx context.Context, at time.Duration) (done bool, err error)

// Go restarts servers, as far as it is time for that.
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
		all = append(all, r.order("drain", s))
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
		all = append(all, r.order("warm", s))
	}
	return all
}

// order has the replicas drain or warm a server, and waits until they have.
func (r *Restarts) order(what string, s *server) step {
	var id string
	var began time.Time
	return func(ctx context.Context, _ time.Duration) (bool, error) {
		if id == "" {
			if began.IsZero() {
				r.Clock.Real(true)
				began = time.Now()
			}
			var begun struct {
				ID string `json:"event_id"`
			}
			path := "/instances/" + url.PathEscape(s.ID()) + "/" + what
			err := r.Ask.call(ctx, orderLimit, http.MethodPost, path, []byte("{}"), &begun)
			if id = begun.ID; err == nil && id == "" {
				err = fmt.Errorf("no replica can %s %s", what, s.ID())
			}
			return false, err
		}
		var now struct {
			Status, Detail string
			Copied         int64 `json:"copied_bytes"`
		}
		err := r.Ask.call(ctx, orderLimit, http.MethodGet, "/events/"+url.PathEscape(id), nil, &now)
		switch {
		case err != nil:
			return false, err
		case now.Status == "pending" || now.Status == "running" || now.Status == "": // not known yet at this replica
			return false, nil
		case now.Status == "interrupted": // the next leader goes on, and whoever asks it again gets its event
			id, r.Copied = "", r.Copied+now.Copied
			return false, nil
		case now.Status != "done" && now.Status != "partial" && now.Status != "failed": // as without room
			return false, fmt.Errorf("%s %s: %s: %s", what, s.ID(), now.Status, now.Detail)
		}
		r.Clock.Real(false)
		r.Copied += now.Copied
		r.Longest = max(r.Longest, time.Since(began))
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
