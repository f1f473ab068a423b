package admission

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/share"
)

// targetOf parses a member's name, or "SOURCE to DESTINATION".
func targetOf(text string) share.Target {
	member, partner, _ := strings.Cut(text, " to ")
	return share.Target{Member: member, Partner: partner}
}

// fill reserves bodies until one is refused, and returns their number and the refusal.
func fill(b *Budget, target string, size int64) (n int, err error) {
	for ; ; n++ {
		if err := b.NewTicket().Reserve(targetOf(target), size); err != nil {
			return n, err
		}
	}
}

func TestReserve_LimitsOneTarget(t *testing.T) {
	for name, c := range map[string]struct {
		size        int64
		least, most int
	}{
		"8,000 tokens":     {56_000, 200, 512},
		"128,000 tokens":   {920_000, 200, 512},
		"a million tokens": {7_200_000, 4, 10},
	} {
		t.Run(name, func(t *testing.T) {
			b := NewBudget()
			n, err := fill(b, "hung", c.size)
			if n < c.least || n > c.most || !strings.Contains(err.Error(), "hung") {
				t.Errorf("got %d bodies and %q, want %d to %d and the target's name", n, err, c.least, c.most)
			}
			_, _ = fill(b, "also hung", c.size)
			if err := b.NewTicket().Reserve(targetOf("healthy"), c.size); err != nil {
				t.Errorf("beside two hung targets: got %v, want room for a third", err)
			}
		})
	}
}

func TestReserve_LimitsAllBodies(t *testing.T) {
	if n, _ := fill(NewBudget(), "", 1<<20); n != 256 {
		t.Errorf("got %d bodies of 1 MiB, want 256", n)
	}
	if n, _ := fill(NewBudget(), "a", 2*byteLimits.Total); n != 1 {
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
	if err := errors.Join(c.Reserve(targetOf(""), 1), c.Reserve(targetOf(target), 2)); err != nil {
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
		b := NewBudget()
		first, long, short := start(t, b, "hung", 5e5), start(t, b, "hung", 1e6), start(t, b, "hung", 5e5)
		other := start(t, b, "healthy", 1e6)
		if first.waits() || other.waits() || !long.waits() || !short.waits() {
			t.Fatal("want only the first command of each target admitted")
		}
		first.Release()
		if err := <-long.result; err != nil || !short.waits() {
			t.Fatalf("after the first command: got %v, want only the next one admitted", err)
		}
		if err := <-short.result; err == nil || !strings.Contains(err.Error(), "hung") {
			t.Errorf("got %v, want an error with the target's name", err)
		}
		for _, c := range []command{short, long, other} {
			c.Release()
		}
		if start(t, b, "hung", 2*tokenLimits.Total).waits() { // Only an empty pool admits that much.
			t.Error("the budget is not empty after all commands have ended")
		}
	})
}

func TestExpand_LimitsAllTokens(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget()
		for i := range 8 {
			if got, want := start(t, b, fmt.Sprint(i), 1e6).waits(), i >= 4; got != want {
				t.Errorf("command %d of a million tokens waits: got %t, want %t", i, got, want)
			}
		}
		if start(t, b, "other", 100_000).waits() {
			t.Error("a prompt that fits waits behind those of other targets")
		}
	})
}

func TestExpand_HungMembersLeaveRoom(t *testing.T) {
	for name, c := range map[string]struct {
		format string
		tokens int64
	}{
		"six hung engines":         {"hung-%d", 128_000},
		"moves to one hung engine": {"source-%d to hung", 1e6},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b := NewBudget()
				for i := range 6 * 16 {
					start(t, b, fmt.Sprintf(c.format, i/16), c.tokens)
				}
				if start(t, b, "source-0", 128_000).waits() {
					t.Error("a command for a healthy engine waits")
				}
			})
		})
	}
}
