package clustertime

import (
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"
)

// samples returns exact readings of clocks that are ahead of the true time by the offsets.
func samples(offsets ...time.Duration) (all []Sample) {
	for _, offset := range offsets {
		all = append(all, Sample{At: time.Now(), Wall: time.Now().Add(offset)})
	}
	return all
}

// Whatever a minority of the clocks shows, and whichever samples are missing, cluster time stays between the correct
// clocks and never runs backward.
func TestClock_MinorityCannotMoveIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const maxDrift = 500 * time.Millisecond
		r := rand.New(rand.NewPCG(1, 1))
		upTo := func(d time.Duration) time.Duration { return time.Duration(r.Int64N(2*int64(d))) - d }
		for voters := 2; voters <= 7; voters++ {
			quorum, c := voters/2+1, New(time.Now)
			c.Assume()
			previous := c.Now()
			for range 2000 {
				var offsets []time.Duration
				for i := range voters {
					switch {
					case r.IntN(5) == 0: // unreachable
					case i < quorum-1:
						offsets = append(offsets, upTo(24*time.Hour))
					default:
						offsets = append(offsets, upTo(maxDrift))
					}
				}
				c.Adjust(samples(offsets...), quorum, time.Time{})
				time.Sleep(time.Duration(r.Int64N(int64(2 * time.Second))))
				now := c.Now()
				if time.Until(now).Abs() > maxDrift || now.Before(previous) {
					t.Fatalf("%d voters at %v: cluster time is off by %v, and advanced by %v",
						voters, offsets, time.Until(now), now.Sub(previous))
				}
				previous = now
			}
		}
	})
}

func TestClock_SlewsToTheMedian(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(time.Now)
		c.Assume()
		for range 25 {
			if step := c.Adjust(samples(0, -time.Second, -time.Hour), 2, time.Time{}); step != 0 {
				t.Fatalf("stepped by %v", step)
			}
			time.Sleep(time.Second)
		}
		if got := time.Until(c.Now()); got != -time.Second {
			t.Errorf("cluster time is off by %v, want -1s", got)
		}
	})
}

// A sample over a slow link has a large error.
func TestClock_ImpreciseSamples(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, own := range []time.Duration{0, time.Hour} {
			c := New(func() time.Time { return time.Now().Add(own) })
			voters := samples(400*time.Millisecond, -300*time.Millisecond)
			voters[0].Error, voters[1].Error = time.Second/2, time.Second/2
			c.Adjust(append(voters, c.Sample()), 2, time.Time{})
			if got := time.Until(c.Now()); own == 0 && got != 0 || got.Abs() > time.Second {
				t.Errorf("own clock off by %v: cluster time is off by %v", own, got)
			}
			if _, skewed := c.Offset(c.Sample()); skewed != (own != 0) {
				t.Errorf("own clock off by %v: skewed = %v", own, skewed)
			}
		}
	})
}

// A deadline that is set during a sole voter's hold does not pass early when the hold ends. With more voters, a wrong
// local clock does not affect it.
func TestClock_NotBeforeWall(t *testing.T) {
	for _, tt := range []struct {
		name       string
		quorum     int
		jump, want time.Duration
	}{
		{"one voter, forward", 1, 8 * time.Hour, 8 * time.Hour},
		{"one voter, back", 1, -8 * time.Hour, 0},
		{"three voters", 2, 8 * time.Hour, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			var offset time.Duration
			c := New(func() time.Time { return time.Now().Add(offset) })
			adjust := func() { c.Adjust(samples(offset, 0, 0)[:2*tt.quorum-1], tt.quorum, time.Time{}) }
			adjust()
			offset = tt.jump
			from := c.NotBeforeWall(c.Now())
			if got := time.Until(from); got != tt.want {
				t.Errorf("%s: deadlines count from %v ahead, want %v", tt.name, got, tt.want)
			}
			adjust()
			time.Sleep(SoleVoterHold)
			adjust()
			if got := c.Now().Sub(from); got > SoleVoterHold {
				t.Errorf("%s: %v have passed after the hold, want at most %v", tt.name, got, SoleVoterHold)
			}
		})
	}
}
