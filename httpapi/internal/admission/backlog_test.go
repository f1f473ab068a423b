package admission

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestBacklog_PaceOmitsAStall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const pace, commands = 2 * time.Millisecond, 1000
		var backlog Backlog
		for range commands {
			backlog.Enter()
		}
		for i := 1; i <= commands/2; i++ {
			time.Sleep(pace)
			if i == 200 {
				time.Sleep(3 * time.Second)
			}
			backlog.Leave(true)
			got, want := backlog.Wait(0), time.Duration(commands-i)*pace
			if i >= 200 && got != want {
				t.Fatalf("after %d commands: got a wait of %v, want %v", i, got, want)
			}
		}
	})
}
