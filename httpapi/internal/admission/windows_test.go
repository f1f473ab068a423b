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
