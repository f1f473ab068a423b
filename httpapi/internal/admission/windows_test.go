package admission

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestWindows_LongTimeoutIsExemptAgainDuringAFlood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const short, long = 500 * time.Millisecond, 40 * time.Second
		var windows Windows
		command := Command{queue: 1}
		miss := func(timeout time.Duration) {
			ticket, _ := windows.Enter(command, timeout)
			ticket.Return(Late)
		}
		hasRoomInFullWindow := func() bool {
			for range minWindow {
				ticket, _ := windows.Enter(command, short)
				defer ticket.Return(Inconclusive)
			}
			ticket, hasRoom := windows.Enter(command, long)
			ticket.Return(Inconclusive)
			return hasRoom
		}

		miss(long)
		if hasRoomInFullWindow() {
			t.Error("a timeout that has just proved too short is exempt, want a refusal")
		}
		for range long / short {
			time.Sleep(short)
			miss(short)
		}
		if !hasRoomInFullWindow() {
			t.Error("the long timeout is refused although only short ones have missed since, want it exempt")
		}
	})
}

// A queue whose commands expire now and then is not limited, whatever happens to another one.
func TestWindows_FloodLimitsOnlyItsQueueWhileItLasts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const timeout = 100 * time.Millisecond
		var windows Windows
		flooded, other := Command{queue: 1}, Command{queue: 2}
		// send starts n commands at once, of which one completes and the rest expire, and returns the refusals.
		send := func(c Command, n int) (refused int) {
			var tickets []*Ticket
			time.Sleep(time.Millisecond)
			for range n {
				if ticket, hasRoom := windows.Enter(c, timeout); hasRoom {
					tickets = append(tickets, ticket)
				}
			}
			tickets[0].Return(Completed)
			time.Sleep(timeout)
			for _, ticket := range tickets[1:] {
				ticket.Return(Busy)
			}
			return n - len(tickets)
		}
		for range 10 {
			send(flooded, 100)
		}
		for range 100 {
			if got := send(flooded, 100); got < 90 {
				t.Fatalf("got %d refusals in the flood, want at least 90", got)
			}
			if got := send(other, 5); got > 0 {
				t.Fatalf("got %d refusals for the other queue, want none", got)
			}
		}
		for range 2 * retryAfter / timeout {
			send(flooded, 4)
		}
		if got := send(flooded, 4); got > 0 {
			t.Errorf("got %d refusals after the flood has subsided, want none", got)
		}
	})
}
