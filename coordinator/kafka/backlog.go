package kafka

import (
	"maps"
	"time"
)

// backlog tracks the unread records of the partitions that an earlier session has consumed. The other partitions wait
// for them: adding partitions moves some MP servers, and a server's older events must be applied first.
type backlog struct {
	offsets offsetStore
	// unread has the source names of the partitions that have not reached their end, by partition number.
	unread map[int32]string
	// ends has the first end offset that was seen for each partition. An unavailable partition has none yet.
	ends map[int32]int64
	// availableSince is the time since when all unread partitions have been available, or zero if one is not.
	availableSince time.Time
}

func newBacklog(t *topicMetadata, offsets offsetStore) *backlog {
	b := &backlog{offsets: offsets, unread: maps.Clone(t.partitions), ends: map[int32]int64{}}
	maps.DeleteFunc(b.unread, func(_ int32, source string) bool { return offsets.Position(source) == 0 })
	b.update(t)
	return b
}

// update takes account of the latest metadata, and of the records that have been applied.
func (b *backlog) update(t *topicMetadata) {
	allAvailable := true
	for n, source := range b.unread {
		latest, isAvailable := t.endOffsets[n]
		if _, known := b.ends[n]; isAvailable && !known {
			b.ends[n] = latest
		}
		if end, known := b.ends[n]; known && b.offsets.Position(source) >= end {
			delete(b.unread, n)
		} else if !isAvailable || t.flows[n] != flowing {
			allAvailable = false
		}
	}
	if !allAvailable {
		b.availableSince = time.Time{}
	} else if b.availableSince.IsZero() {
		b.availableSince = time.Now()
	}
}

func (b *backlog) isRead() bool { return len(b.unread) == 0 }

// availableFor returns for how long the backlog has been readable without interruption.
func (b *backlog) availableFor() time.Duration {
	if b.availableSince.IsZero() {
		return 0
	}
	return time.Since(b.availableSince)
}
