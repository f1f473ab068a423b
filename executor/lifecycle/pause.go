package lifecycle

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/registry"
)

// This file decides which new commands wait for the next leader while a planned change waits for the open ones. See
// "Planned changes of leader" in executor/DESIGN.md.

const (
	// paceHistory is how far back a member's commands show how long its next one will take.
	paceHistory = time.Minute
	// maxHeld limits the commands that are held for members that may hang. Each occupies one of a follower's 256
	// connections to the leader, which the other members need too.
	maxHeld = 128
	// shortCommand is the longest command that a planned change never interrupts.
	shortCommand = time.Second
)

// pause implements cluster.Pause. Runner.mu guards it.
type pause struct {
	runner   *Runner
	deadline time.Time
	holdsAll bool

	awaited map[*Execution]bool // the commands that Drain waits for
	members map[string]*pausedMember
}

// pausedMember is what a pause knows of an engine or MP server.
type pausedMember struct {
	awaited   int
	busySince time.Time // when the oldest of those was accepted
	// heldUntil keeps a slow member from beginning another command between the end of a drain and the hold.
	heldUntil     time.Time
	hasProgressed bool // One of its commands has ended during the pause.
	isCrowded     bool // A command is held until its queue is shorter.
	longest       map[registry.CommandKind]time.Duration
}

// Pause is the Pause of a cluster.LeaderTask.
func (r *Runner) Pause(deadline time.Time) cluster.Pause {
	p := &pause{runner: r, deadline: deadline, awaited: map[*Execution]bool{},
		members: map[string]*pausedMember{}}
	for ev := range r.opts.Registry().FinishedSince(registry.Micros(r.opts.Now().Add(-paceHistory).UnixMicro())) {
		p.recordPace(ev)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pauses = append(r.pauses, p)
	return p
}

func (p *pause) member(name string) *pausedMember {
	if p.members[name] == nil {
		p.members[name] = &pausedMember{longest: map[registry.CommandKind]time.Duration{}}
	}
	return p.members[name]
}

func (p *pause) recordPace(ev *registry.Event) {
	if ev.State == registry.EventDone {
		longest := p.member(ev.Source.Instance).longest
		longest[ev.Kind] = max(longest[ev.Kind], time.Duration(ev.Finished-ev.Created)*time.Microsecond)
	}
}

// Drain implements cluster.Pause.
func (p *pause) Drain(ctx context.Context) {
	r := p.runner
	r.mu.Lock()
	open := slices.Collect(maps.Values(r.executions))
	for _, e := range open {
		if p.awaited[e] {
			continue
		}
		p.awaited[e] = true
		m := p.member(e.job.Source.Instance)
		if m.awaited == 0 || e.began.Before(m.busySince) {
			m.busySince = e.began
		}
		m.awaited++
	}
	p.holdsAll = false
	r.wakeHeld()
	r.mu.Unlock()
	awaitEnds(ctx, open, p.deadline)
}

// Hold implements cluster.Pause.
func (p *pause) Hold(ctx context.Context) cluster.OpenWork {
	r := p.runner
	r.mu.Lock()
	p.holdsAll = true
	open := slices.Collect(maps.Values(r.executions))
	r.mu.Unlock()
	awaitEnds(ctx, open, time.Time{})

	r.mu.Lock()
	defer r.mu.Unlock()
	left := cluster.NoWork
	for _, e := range r.executions {
		if time.Now().Before(e.graceEnds) {
			return cluster.NewWork
		}
		left = cluster.LongWork
	}
	return left
}

// Resume implements cluster.Pause.
func (p *pause) Resume() {
	r := p.runner
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pauses = slices.DeleteFunc(r.pauses, func(other *pause) bool { return other == p })
	r.wakeHeld()
}

// awaitEnds waits until each command has ended, or has outlasted both the deadline and its grace time, or ctx ends.
func awaitEnds(ctx context.Context, commands []*Execution, deadline time.Time) {
	for _, e := range commands {
		select {
		case <-e.done:
		case <-time.After(max(time.Until(deadline), time.Until(e.graceEnds))):
		case <-ctx.Done():
			return
		}
	}
}

// recordStart is called for each command that is accepted during the pause. One that had to be accepted for a member
// that seems to hang gets no grace time, because a flood for that member would otherwise hold up all others.
func (p *pause) recordStart(e *Execution) {
	m := p.member(e.job.Source.Instance)
	if m.awaited > 0 && p.overflows(m) && time.Since(m.busySince) > cluster.GraceTime {
		e.graceEnds = e.began
	}
}

// recordEnd is called for each command that ends during the pause.
func (p *pause) recordEnd(e *Execution) {
	r := p.runner
	p.recordPace(e.event)
	m := p.member(e.job.Source.Instance)
	m.hasProgressed = true
	if m.isCrowded {
		m.isCrowded = false
		r.wakeHeld()
	}
	if !p.awaited[e] {
		return
	}
	delete(p.awaited, e)
	m.awaited--
	switch {
	case m.awaited > 0:
	case time.Since(e.began) < cluster.BriefHold:
		r.wakeHeld()
	default:
		m.heldUntil = time.Now().Add(cluster.BriefHold)
		time.AfterFunc(cluster.BriefHold, func() {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.wakeHeld()
		})
	}
}

// holds reports whether a new command has to wait.
func (p *pause) holds(j Job) bool {
	if p.holdsAll {
		return true
	}
	remaining := time.Until(p.deadline)
	if j.Timeout > 0 && j.Timeout < remaining { // It could expire before there is another leader.
		return false
	}
	m := p.member(j.Source.Instance)
	if m.awaited > 0 || time.Now().Before(m.heldUntil) {
		return !p.overflows(m)
	}
	longest, isKnown := m.longest[j.Kind]
	if isQuick := j.Kind.IsRoutine() || j.priority() == erasesPrompt; !isQuick && (!isKnown || 2*longest > remaining) {
		return true
	}
	q := p.runner.queues[j.Source.Instance]
	if q == nil {
		return false
	}
	// Short commands must not add up to a queue that outlasts the pause.
	pace := shortCommand
	if isKnown {
		pace = min(pace, longest)
	}
	if time.Duration(len(q.entries)+1)*pace <= max(remaining, shortCommand) || p.overflows(m) {
		return false
	}
	m.isCrowded = true
	return true
}

// overflows reports whether no more commands may be held for a member.
func (p *pause) overflows(m *pausedMember) bool { return !m.hasProgressed && p.runner.held >= maxHeld }

// isHeld reports whether a pause holds a command back. The caller holds mu.
func (r *Runner) isHeld(j Job) bool {
	isNew := r.executions[j.ID] == nil
	return isNew && slices.ContainsFunc(r.pauses, func(p *pause) bool { return p.holds(j) })
}

// wakeHeld makes the held commands check again. The caller holds mu.
func (r *Runner) wakeHeld() {
	close(r.wake)
	r.wake = make(chan struct{})
}

// awaitRelease waits while a command is held, and returns false if ctx ends first. The caller holds mu, which is
// released during the wait.
func (r *Runner) awaitRelease(ctx context.Context, j Job) bool {
	for r.isHeld(j) {
		if ctx.Err() != nil {
			return false
		}
		wake := r.wake
		r.held++
		r.mu.Unlock()
		select {
		case <-wake:
		case <-ctx.Done():
		}
		r.mu.Lock()
		r.held--
	}
	return true
}
