package disk

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestLatencyMeter_OnlyTheDiskMakesItSlow(t *testing.T) {
	for name, tt := range map[string]struct {
		disk, cpu time.Duration // what each write waits for
		isSlow    bool
	}{
		"slow disk":      {disk: time.Second, isSlow: true},
		"overloaded CPU": {disk: 5 * time.Millisecond, cpu: time.Second},
		"both":           {disk: time.Second, cpu: time.Second, isSlow: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var m latencyMeter
				for range 20 {
					m.begin(0)
					time.Sleep(tt.disk)
					if tt.cpu > 0 { // Virtual time has no scheduling delays, so hold the timer back.
						m.cpuWait.timer.Reset(tt.cpu)
						time.Sleep(tt.cpu + time.Millisecond)
					}
					m.end()
				}
				if got := m.read(); got.Slow != tt.isSlow || got.Suspect != tt.isSlow {
					t.Errorf("got %+v, want slow and suspect to be %t", got, tt.isSlow)
				}
			})
		})
	}
}
