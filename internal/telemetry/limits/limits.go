// Package limits describes how much of a fixed limit is in use, so that operators hear of it before it rejects
// anything.
package limits

// HighPercent is the usage from which a limit is reported as a problem. The alert KvctrlLimitNearlyReached agrees.
const HighPercent = 80

// Group describes limits that protect the same kind of write.
type Group struct {
	Effect string // what happens at the limit, such as "new leases are rejected"
	Advice string // how to make room
}

// Usage is the usage of one limit.
type Usage struct {
	Group
	// Name identifies the limit in metrics and in the status, so it must not change. It ends in _bytes if Used and Max
	// are sizes.
	Name      string
	Subject   string // what is counted, such as "leased chunks"
	Used, Max int64
}

// Usage returns the usage of one of the group's limits.
func (g Group) Usage(name, subject string, used, limit int64) Usage {
	return Usage{Group: g, Name: name, Subject: subject, Used: used, Max: limit}
}

// IsHigh reports whether at least HighPercent of the limit is in use.
func (u Usage) IsHigh() bool { return u.Used*100 >= u.Max*HighPercent }
