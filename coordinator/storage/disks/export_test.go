package disks

import "time"

const (
	MinTermForDrop = minTermForDrop
	QuietInterval  = quietInterval
)

var KeysByPool = keysByPool

func (t *Tracker) LastPass() time.Time { return t.lastPass }
