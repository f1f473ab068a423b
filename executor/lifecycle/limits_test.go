package lifecycle

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/share"
	"github.com/kvctrl/kvctrl/registry"
)

func jobFor(member any, tokens int64) Job {
	return Job{Source: registry.Target{Instance: fmt.Sprint(member)}, Tokens: tokens}
}

// fill admits a job until it is refused, and returns how often it was admitted.
func (l *limits) fill(j Job) (n int) {
	for l.admit(j, 0) == nil {
		n++
	}
	return n
}

// newExecutorLimits returns limits with the executor's defaults.
func newExecutorLimits() limits { return newLimits(Options{MaxOpen: 2048, MaxTokens: 40 << 20}) }

// In an idle fleet, one member may have half of the commands and 80% of the tokens, after a reserve of a fifth of each.
const (
	commandShare = 819        // 2,048 * 4/5 * 50%
	tokenShare   = 26_843_545 // 40 Mi * 4/5 * 80%
)

func TestLimits_AllowBursts(t *testing.T) {
	for tokens, want := range map[int64]int{
		2048:    commandShare,
		131_072: tokenShare / 131_072,
		1 << 30: 1, // A first command may exceed the share.
	} {
		l := newExecutorLimits()
		if got := l.fill(jobFor("a", tokens)); got != want {
			t.Errorf("admitted %d commands of %d tokens, want %d", got, tokens, want)
		}
	}
}

func TestLimits_HungMembersLeaveRoom(t *testing.T) {
	for _, tokens := range []int64{0, 2048, 131_072} {
		l := newExecutorLimits()
		for hung := range 64 {
			l.fill(jobFor(hung, tokens))
		}
		if err := l.admit(jobFor("healthy", tokens), 0); err != nil {
			t.Errorf("%d tokens beside 64 flooded members: got %v, want admission", tokens, err)
		}
	}
}

func TestLimits_MoveCountsOnlyForItsSource(t *testing.T) {
	l := newExecutorLimits()
	move := jobFor("hung", 1)
	move.Dest.Instance = "healthy"
	l.fill(move)
	if got, want := l.commands.share("healthy"), l.commands.share("other"); got != want {
		t.Errorf("got a share of %d for the destination, want %d, as for any other engine", got, want)
	}
}

func TestLimits_HungDestinationsLeaveRoomOnTheSource(t *testing.T) {
	for _, tokens := range []int64{2048, 131_072} {
		l, job := newExecutorLimits(), jobFor("source", tokens)
		for _, job.Dest.Instance = range []string{"hung-1", "hung-2", "hung-3"} {
			l.fill(job)
		}
		for _, job.Dest.Instance = range []string{"", "healthy"} {
			if err := l.admit(job, 0); err != nil {
				t.Errorf("%d tokens to %q: got %v, want admission", tokens, job.Dest.Instance, err)
			}
		}
	}
}

// In particular, a command that is refused for its tokens does not keep a slot.
func TestLimits_CountExactlyTheAdmittedCommands(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 1))
	l := newLimits(Options{MaxOpen: 32, MaxTokens: 256})
	var open []Job
	var tokens int64
	for step := range 10_000 {
		if j := jobFor(rng.IntN(40), rng.Int64N(20)); len(open) > 0 && rng.IntN(3) == 0 {
			l.release(open[0], 0)
			tokens -= open[0].Tokens
			open = open[1:]
		} else if err := l.admit(j, 0); err == nil {
			tokens += j.Tokens
			open = append(open, j)
		} else if !errors.Is(err, ErrBusy) {
			t.Fatalf("got %v, want ErrBusy", err)
		}
		if l.commands.used != int64(len(open)) || l.tokens.used != tokens || len(open) > 32 || tokens > 256 {
			t.Fatalf("step %d: counted %d commands and %d tokens, want %d and %d, within the limits",
				step, l.commands.used, l.tokens.used, len(open), tokens)
		}
	}
	for _, j := range open {
		l.release(j, 0)
	}
	if n := len(l.commands.held) + len(l.tokens.held) + len(l.commands.byPair) + len(l.tokens.byPair); n != 0 {
		t.Errorf("got %d accounts after the last command, want none", n)
	}
}

// A member's share is filled at one moment, and another command is refused when those have reached the given age. In
// each case but the first, the age is 1 ms or 1 s for each command in the share, which sets the throttle's interval.
func TestLimits_ThrottleFollowsTheAgeOfTheQueue(t *testing.T) {
	const start = registry.Micros(math.MaxInt64 / 100) // The sum of the times overflows.
	for name, tt := range map[string]struct {
		tokens int64
		age    time.Duration
		want   share.Throttle
	}{
		"burst": {tokens: 1, age: 0, want: share.Throttle{}},
		"fast member": {
			tokens: 1, age: commandShare * time.Millisecond,
			want: share.Throttle{Duration: commandShare * time.Millisecond / 4, Interval: 2 * time.Millisecond},
		},
		"slow member": {
			tokens: 1, age: commandShare * time.Second,
			want: share.Throttle{Duration: share.MaxThrottle, Interval: 2 * time.Second},
		},
		"long prompts": {
			tokens: 1 << 20, age: 25 * time.Second, // 25 such prompts fit into tokenShare.
			want: share.Throttle{Duration: share.MaxThrottle, Interval: 2 * time.Second, IsByLength: true},
		},
	} {
		l := newExecutorLimits()
		job := jobFor("a", tt.tokens)

		// A much older command that has been released must not count toward the age.
		_ = l.admit(job, 1)
		_ = l.admit(job, start)
		l.release(job, 1)

		for l.admit(job, start) == nil { // Fill the share.
		}
		err := l.admit(job, start+registry.Micros(tt.age.Microseconds()))
		if got, ok := errors.AsType[*share.FullError](err); !ok || got.Throttle != tt.want {
			t.Errorf("%s: got %#v, want %+v", name, err, tt.want)
		}
	}
}
