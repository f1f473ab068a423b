package timeouts

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/fault"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

// outcome describes a finished command on the member "a": a move if dest is set, and a pin otherwise.
type outcome struct {
	cause   string
	took    time.Duration
	ranks   []registry.EventState
	dest    string
	error   string // of each rank
	isEmpty bool   // it has found no tokens
}

func (o outcome) to(dest string) outcome {
	o.dest = dest
	return o
}

func (o outcome) saying(text string) outcome {
	o.error = text
	return o
}

// failedCheck is a move to "b", which has been silent for 5 s.
var failedCheck = outcome{cause: fault.DestinationSilent, took: 5 * time.Second, dest: "b"}

func outcomeOf(cause string, took time.Duration, ranks ...registry.EventState) outcome {
	return outcome{cause: cause, took: took, ranks: ranks}
}

// record runs the commands one after another, and returns the time at which the last one ended.
func record(t *testing.T, reg *registry.Registry, outcomes []outcome) time.Time {
	t.Helper()
	var now registry.Micros
	for i, o := range outcomes {
		id := fmt.Sprint(i)
		source := registry.Target{Instance: "a"}
		create := registry.EventCreate{ID: id, Kind: registry.CommandPin, Source: source, At: now}
		if o.dest != "" {
			create.Kind, create.Dest.Instance = registry.CommandMove, o.dest
		}
		reg.CreateEvent(create)
		now += registry.Micros(o.took.Microseconds())
		finish := registry.EventFinish{ID: id, State: registry.EventFailed, Cause: o.cause, At: now}
		if o.cause == "" && !o.isEmpty {
			finish.NumTokens = 256
		}
		for _, state := range o.ranks {
			finish.State = state
			finish.Workers = append(finish.Workers, registry.WorkerOutcome{State: state, Error: o.error})
		}
		if err := reg.FinishEvent(finish); err != nil {
			t.Fatal(err)
		}
	}
	return time.UnixMicro(int64(now))
}

func TestFind(t *testing.T) {
	var (
		timeout     = outcomeOf("timeout", time.Minute, registry.EventTimedOut)
		impatient   = outcomeOf("timeout", time.Millisecond, registry.EventTimedOut)
		oneRank     = outcomeOf("partial", time.Minute, registry.EventDone, registry.EventTimedOut)
		frozen      = outcomeOf("unreachable", 5*time.Second, registry.EventFailed)
		refused     = outcomeOf("unreachable", time.Millisecond, registry.EventFailed)
		unsent      = outcomeOf("unsent", time.Minute)
		success     = outcomeOf("", time.Millisecond, registry.EventDone)
		workerError = outcomeOf("worker_error", time.Millisecond, registry.EventFailed)
	)
	for name, tt := range map[string]struct {
		outcomes   []outcome
		age        time.Duration
		registered registry.Micros
		want       problem.Severity
	}{
		"timeout":                  {outcomes: []outcome{success, timeout}, want: problem.Urgent},
		"one rank":                 {outcomes: []outcome{oneRank}, want: problem.Urgent},
		"frozen process":           {outcomes: []outcome{frozen}, want: problem.Urgent},
		"later command is unsent":  {outcomes: []outcome{timeout, unsent}, want: problem.Urgent},
		"short deadline":           {outcomes: []outcome{impatient}, want: problem.Notice},
		"short deadline on a hung": {outcomes: []outcome{timeout, impatient}, want: problem.Urgent},
		"later command is skipped": {outcomes: []outcome{timeout, success.saying(NoRequest)}, want: problem.Urgent},
		"closed port":              {outcomes: []outcome{refused}},
		"closed port after a wait": {outcomes: []outcome{frozen.saying("connect: connection refused")}},
		"later success":            {outcomes: []outcome{timeout, success}},
		"later error response":     {outcomes: []outcome{timeout, workerError}},
		"restart":                  {outcomes: []outcome{timeout}, registered: 1},
		"long ago":                 {outcomes: []outcome{timeout}, age: window + time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			reg := registry.New(registry.Options{})
			reg.RaiseLevel(registry.NewestLevel)
			now := record(t, reg, tt.outcomes).Add(tt.age)
			got, ok := Find(reg, now, registry.CommandPin).Finding(problem.EngineTimeouts, "a", tt.registered)
			if ok != (tt.want != "") || got.Urgent != (tt.want == problem.Urgent) {
				t.Errorf("got the finding %+v, want the severity %q", got, tt.want)
			}
			if got := Find(reg, now, registry.CommandDelete); len(got) > 0 {
				t.Errorf("got %v for the other plane's commands, want none", got)
			}
		})
	}
}

func TestFind_Moves(t *testing.T) {
	var (
		timeout    = outcomeOf("timeout", time.Minute, registry.EventTimedOut)
		closedPort = outcomeOf(fault.DestinationUnreachable, time.Minute).to("b") // after a long wait for its turn
		success    = outcomeOf("", time.Millisecond, registry.EventDone)
		failed     = outcomeOf("worker_error", 30*time.Second, registry.EventFailed).to("b")
		empty      = outcome{ranks: success.ranks, dest: "b", isEmpty: true}
		stalled    = outcomeOf(fault.TransferStalled, 30*time.Second, registry.EventFailed).to("b")
		refused    = outcomeOf("unreachable", time.Minute, registry.EventFailed).to("b").saying(NoRequest)
	)
	for name, tt := range map[string]struct {
		outcomes []outcome
		want     []string
	}{
		"cause is unknown":          {[]outcome{timeout.to("b")}, []string{"a"}},
		"destination hangs":         {[]outcome{timeout.to("b"), failedCheck}, []string{"b"}},
		"both hang":                 {[]outcome{timeout, failedCheck}, []string{"a", "b"}},
		"closed port":               {[]outcome{closedPort}, nil},
		"source gives up":           {[]outcome{timeout, stalled}, []string{"b"}},
		"source has another error":  {[]outcome{failed}, nil},
		"refusal after a long wait": {[]outcome{refused}, nil},
		"destination recovers":      {[]outcome{failedCheck, success.to("b")}, nil},
		"nothing is transferred":    {[]outcome{failedCheck, empty}, []string{"b"}},
		"another one is selected":   {[]outcome{failedCheck, success.to("c")}, []string{"b"}},
	} {
		t.Run(name, func(t *testing.T) {
			reg := registry.New(registry.Options{})
			reg.RaiseLevel(registry.NewestLevel)
			unanswered := Find(reg, record(t, reg, tt.outcomes), registry.CommandPin, registry.CommandMove)
			if got := slices.Sorted(maps.Keys(unanswered)); !slices.Equal(got, tt.want) {
				t.Errorf("got timeouts of %q, want %q", got, tt.want)
			}
		})
	}
}

// The timeouts of a process that has been replaced neither outrank a current one, nor excuse the source of a move.
func TestFindEngines_IgnoresEarlierProcesses(t *testing.T) {
	timeout := outcomeOf("timeout", time.Minute, registry.EventTimedOut)
	impatient := outcomeOf("timeout", time.Millisecond, registry.EventTimedOut)
	for name, tt := range map[string]struct {
		outcomes  []outcome
		restarted string
		after     time.Duration
	}{
		"source":      {[]outcome{timeout, impatient}, "a", time.Minute},
		"destination": {[]outcome{timeout.to("b"), failedCheck}, "b", time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			reg := registry.New(registry.Options{})
			reg.RaiseLevel(registry.NewestLevel)
			now, at := record(t, reg, tt.outcomes), registry.Micros(tt.after.Microseconds())
			reg.Register(registry.Registration{Instance: tt.restarted, At: at})
			a, _ := reg.Worker(registry.WorkerRef{Instance: "a"})
			if _, ok := FindEngines(reg, now).Finding(problem.EngineTimeouts, "a", a.Registered); !ok {
				t.Error("got no finding for engine a, want one")
			}
		})
	}
}

// The events that confirm a move may have been sent before its destination began to hang.
func TestFind_LateConfirmation(t *testing.T) {
	const second = 1_000_000
	for name, tt := range map[string]struct {
		source            string
		created, finished registry.Micros
		wantHung          bool
	}{
		"soon after the timeout": {"c", 0, 5 * second, true},
		"long after it":          {"c", 0, 20 * second, false},
		"next in the same queue": {"a", 2 * second, 5 * second, false},
	} {
		t.Run(name, func(t *testing.T) {
			reg, dest := registry.New(registry.Options{}), registry.Target{Instance: "b", Location: "l"}
			reg.RaiseLevel(registry.NewestLevel)
			reg.Register(registry.Registration{Instance: "b"})
			reg.ApplyOps(registry.Ops{Keys: []registry.Key{1},
				Stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: "b"}, Location: "l"}})
			move := func(source string, created registry.Micros, f registry.EventFinish) {
				reg.CreateEvent(registry.EventCreate{ID: f.ID, Kind: registry.CommandMove,
					Source: registry.Target{Instance: source}, Dest: dest, At: created})
				if err := reg.FinishEvent(f); err != nil {
					t.Fatal(err)
				}
			}
			move("a", second, registry.EventFinish{ID: "failed", State: registry.EventFailed,
				Cause: fault.DestinationSilent, At: 4 * second})
			move(tt.source, tt.created, registry.EventFinish{ID: "done", State: registry.EventDone, NumTokens: 256,
				Workers: []registry.WorkerOutcome{{State: registry.EventDone}},
				Confirm: &registry.Confirmation{Key: 1, Ranks: []int64{0}}, At: tt.finished})
			if got := FindEngines(reg, time.UnixMicro(int64(tt.finished))).IsHung("b", 0); got != tt.wantHung {
				t.Errorf("got hung = %t, want %t", got, tt.wantHung)
			}
		})
	}
}
