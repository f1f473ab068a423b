package evidence

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// observer feeds a tracker with the events of a server whose index lists 10 keys.
type observer struct {
	Tracker
	now    time.Time
	offset time.Duration // of the server's clock
	gap    bool
}

func (o *observer) sample(keys int64) {
	serverTime := o.now.Add(o.offset).Truncate(time.Second)
	o.Sampled(Sample{Requested: o.now, Received: o.now, ServerTime: serverTime, ResidentKeys: keys})
}

// report delivers a report a second from now.
func (o *observer) report(delay time.Duration) {
	o.wait(time.Second)
	o.Reported(Report{Sent: registry.Micros(o.now.Add(o.offset - delay).UnixMicro()), Arrived: o.now})
}

func (o *observer) wait(d time.Duration) {
	o.now = o.now.Add(d)
	o.Compare(o.now, o.gap, 10)
}

func TestTracker_States(t *testing.T) {
	const second, minute = time.Second, time.Minute
	for _, tt := range []struct {
		name   string
		events func(o *observer) // after a first sample
		want   State
	}{
		{"short silence", func(o *observer) { o.wait(second) }, Unknown},
		{"failed sample", func(o *observer) { o.report(0); o.SampleFailed() }, Unknown},
		{"timely report", func(o *observer) { o.report(0) }, Current},
		{"silence with equal counts", func(o *observer) { o.wait(2 * second) }, Idle},
		{"silence with fewer keys", func(o *observer) { o.sample(9); o.wait(2 * second) }, Gap},
		{"slow report explains the count", func(o *observer) { o.sample(9); o.wait(2 * second); o.report(0) }, Current},
		{"count returns without a report", func(o *observer) {
			o.sample(9)
			o.wait(2 * second)
			o.sample(10)
			o.wait(2 * second)
		}, Gap},
		{"count returns with a report", func(o *observer) {
			for range 2 {
				o.sample(9)
				o.wait(2 * second)
			}
			o.report(0)
			o.sample(10)
			o.wait(2 * second)
		}, Idle},
		{"gap mark", func(o *observer) { o.gap = true; o.report(0) }, Gap},
		{"late report", func(o *observer) { o.report(minute) }, Delayed},
		{"late report with a gap", func(o *observer) { o.gap = true; o.report(minute) }, Delayed},
		{"backlog has ended", func(o *observer) { o.report(minute); o.report(0) }, Current},
		{"pause in a backlog", func(o *observer) { o.report(minute); o.sample(10); o.wait(minute) }, Delayed},
		{"silence outlasts the backlog", func(o *observer) {
			o.report(minute)
			o.sample(10)
			o.wait(minute + minSettleTime)
			o.sample(10)
			o.wait(2 * second)
		}, Idle},
		{"unanswered probe", func(o *observer) { o.Probed(o.now, o.now); o.wait(probeTimeout) }, Delayed},
		{"answered probe", func(o *observer) { o.Probed(o.now, o.now); o.report(0); o.wait(minute) }, Current},
		{"clock set back before a report", func(o *observer) {
			o.offset -= time.Hour
			o.report(0)
			o.sample(10)
		}, Current},
		{"clock set back behind a backlog", func(o *observer) {
			o.offset -= time.Hour
			o.sample(10)
			o.report(minute - time.Hour)
		}, Delayed},
	} {
		for _, offset := range []time.Duration{0, -24 * time.Hour, time.Hour + second/2} {
			o := &observer{now: time.Unix(1760000000, 0), offset: offset}
			o.sample(10)
			tt.events(o)
			if o.State() != tt.want {
				t.Errorf("%s, clock offset %v: got state %v, want %v", tt.name, offset, o.State(), tt.want)
			}
		}
	}
}

func TestTracker_SteadyBacklogCoversATimeAfterItsDelay(t *testing.T) {
	for _, delay := range []time.Duration{0, 20 * time.Second, 5 * time.Minute} {
		o := &observer{now: time.Unix(1760000000, 0), offset: time.Hour}
		start := o.now
		for o.sample(10); !o.Covers(start) && o.now.Sub(start) < time.Hour; o.sample(10) {
			o.report(delay)
		}
		if took := o.now.Sub(start); took < delay || took > delay+clockError+time.Second {
			t.Errorf("delay %v: the start was covered after %v", delay, took)
		}
	}
}

func TestTracker_ClockSetBackDoesNotShortenABacklog(t *testing.T) {
	const delay = 30 * time.Second
	for _, jump := range []time.Duration{5 * time.Second, delay, time.Minute} {
		o := &observer{now: time.Unix(1760000000, 0)}
		start := o.now
		o.sample(10)
		o.offset -= jump
		for o.sample(10); !o.Covers(start) && o.now.Sub(start) < time.Hour; o.sample(10) {
			if sentBeforeJump := o.now.Sub(start) < delay-time.Second; sentBeforeJump {
				o.report(delay - jump)
			} else {
				o.report(delay)
			}
		}
		if took := o.now.Sub(start); took < delay || took > delay+jump+2*clockError+time.Second {
			t.Errorf("clock set back by %v: the start was covered after %v", jump, took)
		}
	}
}

func TestTracker_LagsUntilATimelyReport(t *testing.T) {
	o := &observer{now: time.Unix(1760000000, 0)}
	o.sample(10)
	o.report(time.Minute)
	o.sample(10)
	o.wait(time.Hour)
	o.sample(10)
	o.wait(2 * time.Second)
	if o.State() != Idle || !o.Lags() {
		t.Errorf("after a long silence: got state %s and Lags %t, want idle and true", o.State(), o.Lags())
	}
	o.report(0)
	if o.Lags() {
		t.Error("after a timely report: got Lags true, want false")
	}
}
