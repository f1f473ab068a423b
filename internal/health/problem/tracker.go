package problem

import (
	"sync"
	"time"
)

// Tracker holds back each finding until it has outlasted its type's normal time. The zero value is ready to use, and a
// nil Tracker holds back nothing.
//
// Concurrency: Lasting may be called from any goroutine.
type Tracker struct {
	mu         sync.Mutex
	conditions map[identity]*condition
	calls      uint64
}

// identity distinguishes conditions. It omits the texts, which often contain times and amounts.
type identity struct {
	code, node, kind, name string
	urgent                 bool
}

type condition struct {
	normalTime time.Duration
	began      time.Time
	ended      time.Time // zero while the condition holds
	lastCall   uint64    // the last of Tracker.calls that included the condition
	isReported bool      // it has outlasted its normal time
}

// Lasting records the findings that hold now, and returns those that should be reported. It must be called regularly,
// with all current findings, because a condition counts from the first call that includes it.
//
// A condition can disappear for a moment without having ended, for example during an election. Its time therefore
// starts again only after it has been absent for a third of its normal time.
func (t *Tracker) Lasting(current []Finding, now time.Time) []Finding {
	if t == nil {
		return current
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.calls++
	var lasting []Finding
	for _, f := range current {
		declared := Lookup(f.Code)
		if declared == nil {
			lasting = append(lasting, f)
			continue
		}
		hidesReported := declared.Hides != "" && t.keepHidden(declared.Hides, now)
		switch {
		case t.hasOutlasted(f, declared.normalTimeOf(f), now) || hidesReported:
			lasting = append(lasting, f)
		case declared.EarlyNotice:
			lasting = append(lasting, f.NoticeIf(true))
		}
	}
	for id, c := range t.conditions {
		switch {
		case c.lastCall == t.calls:
		case c.ended.IsZero():
			c.ended = now
		case c.isOver(now):
			delete(t.conditions, id)
		}
	}
	return lasting
}

// hasOutlasted records that a finding holds, and reports whether it has done so for its normal time.
func (t *Tracker) hasOutlasted(f Finding, normalTime time.Duration, now time.Time) bool {
	if normalTime == 0 {
		return true
	}
	id := identity{code: f.Code, node: f.Node, kind: f.Kind, name: f.Name, urgent: f.Urgent}
	c := t.conditions[id]
	if c == nil || c.isOver(now) {
		if t.conditions == nil {
			t.conditions = map[identity]*condition{}
		}
		c = &condition{normalTime: normalTime, began: now}
		t.conditions[id] = c
	}
	c.ended = time.Time{}
	c.lastCall = t.calls
	c.isReported = now.Sub(c.began) >= normalTime
	return c.isReported
}

// keepHidden treats the conditions with a code as if they still held, and reports whether any was being reported.
func (t *Tracker) keepHidden(code string, now time.Time) (isReported bool) {
	for id, c := range t.conditions {
		if id.code == code && !c.isOver(now) {
			c.ended = time.Time{}
			c.lastCall = t.calls
			isReported = isReported || c.isReported
		}
	}
	return isReported
}

func (c *condition) isOver(now time.Time) bool {
	return !c.ended.IsZero() && now.Sub(c.ended) >= c.normalTime/3
}

func (t *Type) normalTimeOf(f Finding) time.Duration {
	if !f.Urgent && t.NoticeTime > 0 {
		return t.NoticeTime
	}
	return t.NormalTime
}
