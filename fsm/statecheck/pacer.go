package statecheck

import "time"

// A Pacer lets a hash run for workSlice, and then rest for restTime.
const (
	workSlice = 150 * time.Microsecond
	restTime  = time.Millisecond
)

// Pacer keeps a check from delaying requests. Yielding is not enough for that: the runtime polls the network rarely
// while any goroutine can run, and replicas that share a machine all hash at once. The zero value is ready to use.
type Pacer struct{ resumedAt time.Time }

// Pace sleeps if the caller has worked for a while. Call it at least every few hundred microseconds.
func (p *Pacer) Pace() {
	switch {
	case p.resumedAt.IsZero():
	case time.Since(p.resumedAt) < workSlice:
		return
	default:
		time.Sleep(restTime)
	}
	p.resumedAt = time.Now()
}
