// Package limits describes how much of a fixed limit of the replicated state is in use, so that operators hear of a
// limit before it rejects anything.
//
// Callers: both planes measure their limits, and httpapi/replica reports them as metrics and in the status.
package limits

// HighPercent is the usage from which a limit is reported as a problem. The alert KvctrlLimitNearlyReached agrees.
const HighPercent = 80

// Usage is the usage of one limit.
type Usage struct {
	// Name identifies the limit in metrics and in the status, so it must not change. It ends in _bytes if Used and Max
	// are sizes.
	Name      string
	Used, Max int64
	// Unit says what is counted, such as "leased chunks".
	Unit string
	// Effect says what happens at the limit, such as "new leases are rejected".
	Effect string
	// Advice says how to make room.
	Advice string
}

// IsHigh reports whether at least HighPercent of the limit is in use.
func (u Usage) IsHigh() bool { return u.Used*100 >= u.Max*HighPercent }
