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
	awaited int
	// outlastedHold keeps a member whose commands never end within a Hold from prolonging the pause.
	outlastedHold bool
	hasProgressed bool // One of its commands has ended during the pause.
	longest       map[registry.CommandKind]time.Duration
}

// Pause is the Pause of a cluster.LeaderTask.
func (r *Runner) Pause(deadline time.Time) cluster.Pause {
	p := &pause{runner: r, deadline: deadline, members: map[string]*pausedMember{}}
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
	p.awaited = make(map[*Execution]bool, len(open))
	for _, e := range open {
		p.awaited[e] = true
		m := p.member(e.job.Source.Instance)
		m.awaited++
		m.outlastedHold = m.outlastedHold || p.holdsAll
	}
	p.holdsAll = false
	r.wakeHeld()
	r.mu.Unlock()
	awaitEnds(ctx, open)
}

// Hold implements cluster.Pause.
func (p *pause) Hold(ctx context.Context) bool {
	r := p.runner
	r.mu.Lock()
	p.holdsAll = true
	open := slices.Collect(maps.Values(r.executions))
	r.mu.Unlock()
	return awaitEnds(ctx, open)
}

// Resume implements cluster.Pause.
func (p *pause) Resume() {
	r := p.runner
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pauses = slices.DeleteFunc(r.pauses, func(other *pause) bool { return other == p })
	r.wakeHeld()
}

// awaitEnds reports whether the commands have ended before ctx.
func awaitEnds(ctx context.Context, commands []*Execution) bool {
	for _, e := range commands {
		select {
		case <-e.done:
		case <-ctx.Done():
			return false
		}
	}
	return true
}

// recordEnd is called for each command that ends during the pause.
func (p *pause) recordEnd(e *Execution) {
	p.recordPace(e.event)
	m := p.member(e.job.Source.Instance)
	m.hasProgressed = true
	if p.awaited[e] {
		m.awaited--
		if m.awaited == 0 {
			p.runner.wakeHeld()
		}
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
	var m pausedMember
	if known := p.members[j.Source.Instance]; known != nil {
		m = *known
	}
	if m.awaited > 0 || m.outlastedHold {
		return m.hasProgressed || p.runner.held < maxHeld
	}
	if isQuick := j.Kind.IsRoutine() || j.priority() == erasesPrompt; isQuick {
		return false
	}
	longest, isKnown := m.longest[j.Kind]
	return !isKnown || 2*longest > remaining
}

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
