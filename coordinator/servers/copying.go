package servers

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/alive"
	"github.com/kvctrl/kvctrl/internal/pause"
	"github.com/kvctrl/kvctrl/registry"
)

// Drains and warm-ups are noted in the state (directory.Copying), and the leader does what is noted there. So the next
// one goes on with them, with another event.

const (
	maxCopying = 64 // servers that may be drained or warmed at once
	// maxCopiers is how many of them are worked on. Each has memory for all texts that are known.
	maxCopiers = 4

	usualRequests = 4
	usualWindow   = 3600
)

// Copied is how far a drain or warm-up is.
type Copied struct {
	Copied  int64     `json:"copied_bytes"`
	Left    int64     `json:"left_bytes"`
	Unsaved []Unsaved `json:"unsaved"`
	Error   string    `json:"error,omitempty"`
}

// Unsaved is what cannot be copied.
type Unsaved struct {
	Reason string `json:"reason"`
	Keys   int64  `json:"keys"`
	Bytes  int64  `json:"bytes"`
}

// DrainingError is returned when a server is to get something that is to leave.
type DrainingError struct{ ID string }

func (e *DrainingError) Error() string {
	return "MP server " + Quote(e.ID) + " is drained, so nothing is copied to it"
}

func kindOf(x directory.Copying) registry.CommandKind {
	if x.Drain {
		return registry.CommandDrain
	}
	return registry.CommandWarm
}

// limited returns what is copied with the limits of x that are given.
func limited(now, x directory.Copying) directory.Copying {
	if x.Bytes >= 0 {
		now.Bytes = x.Bytes
	}
	now.Requests, now.Window = cmp.Or(x.Requests, now.Requests), cmp.Or(x.Window, now.Window)
	return now
}

// Copy begins to copy for a server, and returns the event: x.Event, or that of what is under way already, which gets
// the new limits. Those that are not given (Bytes below 0, the others 0) are as before, or no limit, 4 requests and an
// hour.
//
// Errors: *UnknownServerError, *DrainingError, lifecycle.ErrBusy, and those of the log.
func (c *Commander) Copy(ctx context.Context, server string, x directory.Copying) (eventID string, err error) {
	if _, known := c.opts.Registry().Event(x.Event); known {
		return x.Event, nil
	}
	if x.Event == "" {
		x.Event = NewEventID(kindOf(x))
	}
	eventID = x.Event
	err = c.note(ctx, server, func(now directory.Copying) (directory.Copying, error) {
		switch {
		case now.Drain && !x.Drain:
			return now, &DrainingError{server}
		case now.Event != "" && now.Drain == x.Drain && !now.Ended:
			eventID = now.Event
			return limited(now, x), nil
		case c.copies.Open() >= maxCopying:
			return now, fmt.Errorf("%d servers are drained or warmed, which is the limit: %w",
				maxCopying, lifecycle.ErrBusy)
		}
		usual := directory.Copying{Event: x.Event, Drain: x.Drain, Requests: usualRequests, Window: usualWindow}
		return limited(usual, x), nil
	})
	if err != nil {
		return "", err
	}
	c.tend(ctx, server)
	return eventID, nil
}

// StopCopying ends a drain or a warm-up. A server that was drained is like the others again.
//
// Errors: *UnknownServerError, and those of the log.
func (c *Commander) StopCopying(ctx context.Context, server string, drain bool) error {
	ctx, cancel := context.WithTimeout(ctx, logWait)
	defer cancel()
	if was := c.opts.Directory.Dropped(server); was.Event != "" && was.Drain == drain {
		s, err := Registered(c.opts.Directory, server)
		if err == nil { // an empty note, so that the next report does not bring that one back
			_, err = c.opts.Log.Propose(ctx, coordinator.EncodeCopying(server, s.Lease, "", directory.Copying{}))
		}
		if err != nil {
			return err
		}
	}
	return c.note(ctx, server, func(now directory.Copying) (directory.Copying, error) {
		if now.Drain == drain {
			now = directory.Copying{}
		}
		return now, nil
	})
}

// note changes what is copied for a server. If somebody else has changed it meanwhile, decide is called again.
func (c *Commander) note(ctx context.Context, server string,
	decide func(now directory.Copying) (directory.Copying, error)) error {
	ctx, cancel := context.WithTimeout(ctx, logWait)
	defer cancel()
	for range 4 {
		s, err := Registered(c.opts.Directory, server)
		if err != nil {
			return err
		}
		now := s.Copying()
		x, err := decide(now)
		if err != nil || x == now {
			return err
		}
		applied, err := c.opts.Log.Propose(ctx, coordinator.EncodeCopying(server, s.Lease, now.Event, x))
		if err != nil {
			return err
		}
		if noted, err := coordinator.DecodeCopying(applied.Result); noted || err != nil {
			return err
		}
	}
	return fmt.Errorf("MP server %s registers again and again, or its metadata has no room for a note: %w",
		Quote(server), lifecycle.ErrBusy)
}

// tendCopying is a leader's task. It does what is noted for servers, and notes it again if one has lost it with its
// registration, because it was cut off for some time.
func (c *Commander) tendCopying(ctx context.Context, _ uint64) error {
	for pause.For(ctx, lookEvery) {
		for id, x := range c.opts.Directory.CutOff() {
			x.Event, x.Ended, x.Failed = NewEventID(kindOf(x)), false, false
			_ = c.replace(ctx, id, directory.Copying{}, x) // or the next time
		}
		for _, id := range c.opts.Directory.AllCopying() {
			c.tend(ctx, id)
		}
	}
	return nil
}

// replace changes what is copied for a server, if it is this now.
func (c *Commander) replace(ctx context.Context, server string, this, by directory.Copying) error {
	return c.note(ctx, server, func(now directory.Copying) (directory.Copying, error) {
		if now == this {
			now = by
		}
		return now, nil
	})
}

// tend begins what is noted for a server, or notes that it has ended.
func (c *Commander) tend(ctx context.Context, server string) {
	s, known := c.opts.Directory.Server(server)
	x := s.Copying()
	if !known || x.Event == "" || x.Ended {
		return
	}
	then, err := directory.Copying{}, error(nil)
	switch ev, begun := c.opts.Registry().Event(x.Event); {
	case !begun:
		job := lifecycle.Job{ID: x.Event, Kind: kindOf(x), Source: registry.Target{Instance: server}}
		_, err = c.copies.Do(ctx, job, true, func() (lifecycle.Work, error) { return c.copyFor(s, x), nil })
		then = x
	case !ev.State.Final():
		return
	case ev.State == registry.EventInterrupted, ev.Cause == lifecycle.CauseUnsent:
		then = x
		then.Event = NewEventID(kindOf(x))
	case x.Drain:
		then = x
		then.Ended, then.Failed = true, ev.State == registry.EventFailed
	}
	if then != x {
		err = c.replace(ctx, server, x, then)
	}
	if err != nil && ctx.Err() == nil {
		c.opts.Logger.Warn("cannot go on with a drain or warm-up; will retry",
			"server", server, "event", x.Event, "error", err)
	}
}

// copyFor carries it out.
func (c *Commander) copyFor(s directory.Server, x directory.Copying) lifecycle.Work {
	return func(t *lifecycle.Turn) (f registry.EventFinish, err error) {
		ref := registry.WorkerRef{Instance: s.ID}
		if err := t.Begin([]registry.WorkerRef{ref}); err != nil {
			return f, err
		}
		y := newCopier(c, s, x)
		err = y.run(t.Context())
		f = registry.EventFinish{State: registry.EventDone, NumTokens: y.now.Copied}
		_, old := y.unsaved[forgotten]
		switch {
		case err != nil:
			y.now.Error = err.Error()
			f.State, f.Cause = registry.EventPartial, incomplete
		case len(y.unsaved) > 0 || y.now.Left > 0:
			f.State, f.Cause = registry.EventPartial, "unsaved"
		}
		if y.now.Copied == 0 && (err != nil || len(y.unsaved) > 1 || len(y.unsaved) == 1 && !old) {
			f.State = registry.EventFailed
		}
		f.Detail = string(asJSON(y.now))
		f.Workers = []registry.WorkerOutcome{{WorkerRef: ref, State: f.State, NumTokens: y.now.Copied}}
		return f, nil
	}
}

// Copied returns how far a drain or warm-up is, or how it has ended: from this replica's own state, or while it is
// under way from the leader.
func (c *Commander) Copied(ctx context.Context, ev *registry.Event) (now Copied) {
	if ev.State.Final() {
		if json.Unmarshal([]byte(ev.Detail), &now) != nil { // it was never begun, or its leader was lost
			now.Error = ev.Detail
		}
	} else {
		c.ask(ctx, ev.ID, &now)
	}
	if now.Unsaved == nil {
		now.Unsaved = []Unsaved{}
	}
	return now
}

// ask asks the leader how far a command is. Without an answer, it is under way, and no more is known.
func (c *Commander) ask(ctx context.Context, event string, into any) {
	if c.opts.Leader == nil {
		return
	}
	if b, err := alive.Ask(ctx, c.opts.Leader, MovesPath, []byte(event), c.progress); err == nil {
		_ = json.Unmarshal(b, into)
	}
}
