package admission

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// fill reserves bodies until one is refused, and returns their number and the refusal.
func fill(b *Budget, target string, size int64) (n int, err error) {
	for ; ; n++ {
		if err := b.NewTicket().Reserve(target, size); err != nil {
			return n, err
		}
	}
}

func TestReserve_LimitsOneTarget(t *testing.T) {
	for name, c := range map[string]struct {
		size        int64
		least, most int
	}{
		"8,000 tokens":     {56_000, 200, maxCommandsPerTarget},
		"128,000 tokens":   {920_000, 200, maxCommandsPerTarget},
		"a million tokens": {7_200_000, 4, 10},
	} {
		t.Run(name, func(t *testing.T) {
			var b Budget
			n, err := fill(&b, "hung", c.size)
			if n < c.least || n > c.most || !strings.Contains(err.Error(), "hung") {
				t.Errorf("got %d bodies and %q, want %d to %d and the target's name", n, err, c.least, c.most)
			}
			_, _ = fill(&b, "also hung", c.size)
			if err := b.NewTicket().Reserve("healthy", c.size); err != nil {
				t.Errorf("beside two hung targets: got %v, want room for a third", err)
			}
		})
	}
}

func TestReserve_LimitsAllBodies(t *testing.T) {
	if n, _ := fill(new(Budget), "", 1<<20); n != maxBytes>>20 {
		t.Errorf("got %d bodies of 1 MiB, want %d", n, maxBytes>>20)
	}
	if n, _ := fill(new(Budget), "a", 2*maxBytes); n != 1 {
		t.Errorf("got %d bodies that exceed the budget, want 1", n)
	}
}

// command is a call of Expand with a timeout of a minute.
type command struct {
	*Ticket
	result chan error
}

func start(t *testing.T, b *Budget, target string, tokens int64) command {
	c := command{b.NewTicket(), make(chan error, 1)}
	if err := errors.Join(c.Reserve("", 1), c.Reserve(target, 2)); err != nil {
		t.Fatal(err)
	}
	go func() {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		c.result <- c.Expand(ctx, tokens)
	}()
	synctest.Wait()
	return c
}

func (c command) waits() bool {
	synctest.Wait()
	return len(c.result) == 0
}

func TestExpand_QueuesEachTargetSeparately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var b Budget
		first, long, short := start(t, &b, "hung", 1000), start(t, &b, "hung", 1e6), start(t, &b, "hung", 1000)
		other := start(t, &b, "healthy", 1e6)
		if first.waits() || other.waits() || !long.waits() || !short.waits() {
			t.Fatal("want only the first command of each target admitted")
		}
		first.Release()
		if err := <-long.result; err != nil || !short.waits() {
			t.Fatalf("after the first command: got %v, want only the next one admitted", err)
		}
		if err := <-short.result; !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), "hung") {
			t.Errorf("got %v, want a timeout with the target's name", err)
		}
		for _, c := range []command{short, long, other} {
			c.Release()
		}
		if b.total != (usage{}) || len(b.byTarget)+len(b.waiting) > 0 {
			t.Errorf("got %+v, %v and %d waiting tickets, want an empty budget", b.total, b.byTarget, len(b.waiting))
		}
	})
}

func TestExpand_LimitsAllTokens(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var b Budget
		for i := range 8 {
			if got, want := start(t, &b, fmt.Sprint(i), 1e6).waits(), i >= 4; got != want {
				t.Errorf("command %d of a million tokens waits: got %t, want %t", i, got, want)
			}
		}
		if start(t, &b, "other", 100_000).waits() {
			t.Error("a prompt that fits waits behind those of other targets")
		}
	})
}

func TestExpand_ManyHungTargetsLeaveRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var b Budget
		for i := range 16 * 8 {
			start(t, &b, fmt.Sprint(i/8), 128_000)
		}
		if start(t, &b, "healthy", 128_000).waits() {
			t.Error("a command for a healthy target waits for 16 hung ones")
		}
	})
}
