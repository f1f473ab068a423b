package servers

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/alive"
	"github.com/kvctrl/kvctrl/internal/pause"
	"github.com/kvctrl/kvctrl/registry"
)

// A move has two steps, and their order is what makes it safe: the source is asked to delete a prompt only when the
// target has answered, and has reported all of it. A leader that is lost in between leaves both copies.

// Move is a prompt that one server is to have in memory instead of another.
type Move struct {
	EventID  string
	From, To string
	Prompt   Prompt
	Keep     bool // the source keeps it
	Timeout  time.Duration
	// Chunks and Keys are the prompt's. Keys are those of group 0: of one chunk after the other, one for each rank.
	Chunks chunks.Prompt
	Keys   []chunks.Key
}

// Moved is how far a move is.
type Moved struct {
	Phase   string `json:"phase"`     // "load" or "delete"
	Chunks  int64  `json:"requested"` // all others are keys
	Loaded  int64  `json:"loaded"`    // that the target has
	Missing int64  `json:"missing"`   // that it lacks
	Deleted int64  `json:"deleted"`
	Skipped int64  `json:"skipped"`
	Error   string `json:"error"`

	from, to string
}

func (m *Move) job() lifecycle.Job {
	return lifecycle.Job{
		ID: m.EventID, Kind: registry.CommandMove, Fingerprint: fingerprint(m.From, m.To, m.Prompt, m.Keep),
		Tokens: int64(len(m.Prompt.Tokens)),
		Source: registry.Target{Instance: m.From, Location: "l1"},
		Dest:   registry.Target{Instance: m.To, Location: "l1"},
	}
}

// incomplete is the cause of a move that failed after the target had agreed to load the prompt.
const incomplete = "incomplete"

// Begun tells from this replica's own state whether a move has begun, or was refused: then the error says why.
func (m *Move) Begun(r *registry.Registry) (known bool, err error) {
	ev, known := r.Event(m.EventID)
	switch {
	case known && ev.Fingerprint != m.job().Fingerprint:
		err = &lifecycle.ConflictError{Event: ev}
	case known && ev.State.Final() && ev.State != registry.EventDone && movedOf(&ev).Phase == "load" &&
		ev.Cause != incomplete && ev.Cause != string(registry.EventInterrupted):
		err = inWords(&lifecycle.CommandError{Event: ev})
	}
	return known, err
}

// inWords says why a move has failed, instead of all that its event has.
func inWords(err error) error {
	var failed *lifecycle.CommandError
	if errors.As(err, &failed) {
		ev := failed.Event
		ev.Detail = cmp.Or(movedOf(&ev).Error, ev.Detail)
		return &lifecycle.CommandError{Event: ev}
	}
	return err
}

// Move begins a move, and returns when the target has agreed to load the prompt. The same move again, with the same id,
// begins nothing.
//
// Errors: *UnknownServerError, and those of lifecycle.Runner.Do.
func (c *Commander) Move(ctx context.Context, m Move) error {
	for {
		if known, err := m.Begun(c.opts.Registry()); known {
			return err
		}
		first := false
		_, err, _ := c.submitting.Do(m.EventID, func() (any, error) { first = true; return nil, c.beginMove(ctx, m) })
		if first || ctx.Err() != nil {
			return cmp.Or(err, ctx.Err())
		}
	}
}

// errSubmitted ends the wait for a move that has begun.
var errSubmitted = errors.New("the target has taken it")

func (c *Commander) beginMove(ctx context.Context, m Move) error {
	ctx, submitted := context.WithCancelCause(ctx)
	defer submitted(nil)
	_, err := c.moves.Do(ctx, m.job(), false, func() (lifecycle.Work, error) {
		from, fromErr := Registered(c.opts.Directory, m.From)
		to, toErr := Receiving(c.opts.Directory, m.To)
		if err := cmp.Or(fromErr, toErr); err != nil {
			return nil, err
		}
		return func(t *lifecycle.Turn) (f registry.EventFinish, err error) {
			if err := t.Begin([]registry.WorkerRef{{Instance: m.To}, {Instance: m.From}}); err != nil {
				return f, err
			}
			now := &Moved{Phase: "load", Chunks: c.chunksIn(int64(len(m.Prompt.Tokens))), from: m.From, to: m.To}
			err = c.move(t.Context(), &m, from, to, now, func() { submitted(errSubmitted) })
			return now.finish(&m, err), nil
		}, nil
	})
	if context.Cause(ctx) == errSubmitted {
		return nil
	}
	return inWords(err)
}

func (c *Commander) chunksIn(tokens int64) int64 {
	return tokens / max(c.opts.Directory.ChunkSize(), 1)
}

// move carries a move out.
func (c *Commander) move(ctx context.Context, m *Move, from, to directory.Server, now *Moved, submitted func()) error {
	if err := c.load(ctx, m, from, to, now, submitted); err != nil || m.Keep {
		return err
	}
	held, _ := c.inMemory(nil, m.From, m)
	done, err := c.deleteGated(ctx, from, func() (Deletion, error) {
		return Deletion{Keys: held, Tier: "l1", Force: new(bool)}, nil
	})
	now.Deleted, now.Skipped = done.Deleted, done.Skipped
	if err != nil {
		return fmt.Errorf("%s has all of it; delete to %s failed: %w", Quote(m.To), Quote(m.From), err)
	}
	return nil
}

// lookEvery is how often the leader looks whether a target has reported what it loads.
const lookEvery = 250 * time.Millisecond

// load has the target load the prompt, and waits until it has reported all of it. The target is always asked: the
// directory may not know yet that it has died.
func (c *Commander) load(ctx context.Context, m *Move, from, to directory.Server, now *Moved, submitted func()) error {
	s, err := c.opts.Client.Prefetch(ctx, to, m.Prompt)
	if err != nil {
		return fmt.Errorf("load at %s failed: %w", Quote(m.To), err)
	}
	submitted()
	late, why := time.Now().Add(m.Timeout), fmt.Sprintf("within %s", m.Timeout)
	var has []chunks.Key
	for looks := 1; ; looks++ {
		if err := c.there(from, to); err != nil {
			return err
		}
		if c.opts.Directory.Draining(m.To) {
			return &DrainingError{m.To}
		}
		whole := c.hasAll(m.To, m.Chunks)
		has, now.Missing = c.inMemory(has[:0], m.To, m)
		now.Loaded = int64(len(has))
		if whole {
			now.Missing = 0 // its engines do not need the rest
		}
		c.underway.Store(m.EventID, *now)
		if whole && (m.Keep || c.mayDelete(m, now)) {
			return nil
		}
		if !time.Now().Before(late) {
			return fmt.Errorf("%s did not report all of it %s, so %s keeps it", Quote(m.To), why, Quote(m.From))
		}
		if s.ID != "" && looks%4 == 0 {
			if ended, _ := c.loaded(ctx, to, s.ID); ended { // it says so once
				s.ID = ""
				if soon := time.Now().Add(2 * reportedWithin); soon.Before(late) {
					late, why = soon, "after it had loaded what it found"
				}
			}
		}
		if !pause.For(ctx, lookEvery) {
			return ctx.Err()
		}
	}
}

// hasAll reports whether an engine can use all of a prompt from a server's memory, by what its process has reported.
func (c *Commander) hasAll(server string, p chunks.Prompt) bool {
	all := func(f chunks.Prefix) bool { return f.Instance == server && f.L1*p.Width == len(p.Hashes) }
	return slices.ContainsFunc(c.opts.Directory.Chunks().Usable(p, nil), all) && !c.opts.Directory.Unheard(server)
}

// inMemory appends the keys of a move that a server has in memory. Of the others, it counts those that are somewhere
// else, and one of each chunk that is nowhere.
func (c *Commander) inMemory(has []chunks.Key, server string, m *Move) (_ []chunks.Key, missing int64) {
	table := c.opts.Directory.Chunks()
	here := func(at chunks.Placement) bool { return at.Instance == server && at.Tier == chunks.L1 }
	var e chunks.Entry
	for chunk := range slices.Chunk(m.Keys, m.Chunks.World) {
		nowhere := int64(1)
		for _, k := range chunk {
			for _, k.Group = range append([]int64{0}, table.Groups(k)...) {
				if !table.Find(k, &e) {
					continue
				}
				nowhere = 0
				if slices.ContainsFunc(e.Placements, here) {
					has = append(has, k)
				} else {
					missing++
				}
			}
		}
		missing += nowhere
	}
	return has, missing
}

// there returns an error if an end of a move has left or restarted.
func (c *Commander) there(ends ...directory.Server) error {
	for _, s := range ends {
		if now, known := c.opts.Directory.Server(s.ID); !known || now.Lease != s.Lease {
			return fmt.Errorf("%s has left or restarted", Quote(s.ID))
		}
	}
	return nil
}

// mayDelete begins the second step, unless the target is to leave, or may lose what it has: then of two opposite moves,
// one goes on.
func (c *Commander) mayDelete(m *Move, now *Moved) bool {
	c.emptying.Lock()
	defer c.emptying.Unlock()
	if c.opts.Directory.Draining(m.To) || c.empties(func(from, _ string) bool { return from == m.To }) {
		return false
	}
	now.Phase = "delete"
	c.underway.Store(m.EventID, *now)
	return true
}

// emptiedFor reports whether the source of a move to a server may have less than it has reported. After a server is
// drained, no other source of such a move is emptied.
func (c *Commander) emptiedFor(to string) bool {
	c.emptying.Lock()
	defer c.emptying.Unlock()
	return c.empties(func(_, at string) bool { return at == to })
}

// empties reports whether one of these moves, or a delete, may have emptied its source, or be about to, and that is not
// reported yet. It needs emptying.
func (c *Commander) empties(is func(from, to string) bool) bool {
	// Before the events are read: a move is here until its event says how it has ended.
	for _, other := range c.underway.Range {
		if x, move := other.(Moved); move && x.Phase == "delete" && is(x.from, x.to) {
			return true
		}
	}
	for _, kind := range []registry.CommandKind{registry.CommandMove, registry.CommandDelete} {
		for _, ev := range c.opts.Registry().Events(registry.EventFilter{Kind: kind}, 0) {
			if is(ev.Source.Instance, ev.Dest.Instance) && c.mayHaveEmptied(&ev) {
				return true
			}
		}
	}
	return false
}

// mayHaveEmptied reports whether a command may have had its source delete something in memory that is not reported yet.
func (c *Commander) mayHaveEmptied(ev *registry.Event) bool {
	switch {
	case ev.State.Final() && c.opts.Now().Sub(time.UnixMicro(int64(ev.Finished))) >= reportedWithin:
		return false
	case ev.Kind == registry.CommandDelete:
		return ev.Source.Location != "l2"
	}
	return ev.State == registry.EventInterrupted || movedOf(ev).Phase == "delete"
}

// loaded asks a server whether a prefetch has ended, and then how much of it there is now: 1 is all of it, or unknown.
func (c *Commander) loaded(ctx context.Context, to directory.Server, id string) (ended bool, found float64) {
	status, body, err := c.opts.Client.Prefetched(ctx, to, id)
	var said struct {
		Status string
		Found  float64 `json:"found_keys"`
		Total  float64 `json:"total_keys"`
	}
	completed := json.Unmarshal(body, &said) == nil && said.Status == "completed"
	if err != nil || !completed && status != http.StatusNotFound {
		return false, 0
	}
	if said.Total == 0 {
		return true, 1
	}
	return true, said.Found / said.Total
}

// finish returns how the move has ended. Its event keeps the counts.
func (now *Moved) finish(m *Move, err error) registry.EventFinish {
	f := registry.EventFinish{State: registry.EventDone, NumTokens: now.Loaded}
	if err != nil {
		now.Error = err.Error()
		f.State, f.Cause = registry.EventFailed, incomplete
		if errors.As(err, new(*Error)) {
			f.State, f.Cause = stateOf(err, now.Deleted)
		}
	}
	if len(asJSON(now)) > fsm.MaxText {
		now.Error = now.Error[:min(len(now.Error), 200)]
	}
	f.Detail = string(asJSON(now))
	f.Workers = []registry.WorkerOutcome{
		{WorkerRef: registry.WorkerRef{Instance: m.To}, State: f.State, NumTokens: now.Loaded, Error: now.Error},
		{WorkerRef: registry.WorkerRef{Instance: m.From}, State: f.State, NumTokens: now.Deleted},
	}
	return f
}

// MovesPath is the path of the question how far a move, drain or warm-up is, on the peer port.
const MovesPath = "/coordinator/moves/"

// Moved returns how far a move is, or how it has ended: from this replica's own state, or while it is under way from
// the leader.
func (c *Commander) Moved(ctx context.Context, ev *registry.Event) Moved {
	m := movedOf(ev)
	if m.Chunks == 0 {
		m.Chunks = c.chunksIn(ev.Tokens)
	}
	if !ev.State.Final() {
		c.ask(ctx, ev.ID, &m)
	}
	return m
}

// movedOf returns how a move has ended, as far as its event says it.
func movedOf(ev *registry.Event) Moved {
	m := Moved{Phase: "load"}
	switch {
	case ev.State == registry.EventInterrupted:
		m.Error = "the leader was lost. What the target has not reported is still at the source: " +
			"send the move again, with another event id"
	case ev.State.Final() && json.Unmarshal([]byte(ev.Detail), &m) != nil: // it was never begun
		m.Error = ev.Detail
	}
	return m
}

// PeerHandler answers other replicas at MovesPath.
func (c *Commander) PeerHandler() http.Handler {
	return alive.AtLeader(c.opts.Leader.IsLeader, fsm.MaxName, c.progress)
}

// progress is empty if the command has not begun, or has just ended.
func (c *Commander) progress(id []byte) ([]byte, error) {
	if now, known := c.underway.Load(string(id)); known {
		return json.Marshal(now)
	}
	return []byte("{}"), nil
}
