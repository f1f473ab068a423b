package kafka

import "time"

const (
	// stallRefreshes is for how many refresh intervals a partition may withhold its records.
	stallRefreshes = 3
	// minStallTime leaves room for the long poll of a fetch, and for the client's retries.
	minStallTime = 2 * time.Second
)

// flow says whether a partition's records arrive.
type flow int

const (
	flowing  flow = iota // the partition has delivered records in this session, or has none to deliver
	untested             // it has unread records, and has delivered none so far
	stalled              // it has unread records, and delivers none although the consumer has room
)

// stallDetector finds the partitions whose fetches fail with an error that the Kafka client retries silently.
type stallDetector struct {
	interval   time.Duration // between two calls of update
	partitions map[int32]*partitionWatch
}

// partitionWatch is what the latest refresh has shown of a partition.
type partitionWatch struct {
	position, stableOffset int64
	hasMoved               bool
	isBehind               bool          // it has records that were already readable one refresh earlier
	waited                 time.Duration // how long the consumer has asked for those records without getting them
}

func newStallDetector(interval time.Duration) *stallDetector {
	return &stallDetector{interval: interval, partitions: map[int32]*partitionWatch{}}
}

// update takes the next offset of each partition that is being fetched, and returns their flows. isPolling is true if
// the consumer is waiting for the brokers, and not for the Raft log.
func (d *stallDetector) update(t *topicMetadata, positions map[int32]int64, isPolling bool) map[int32]flow {
	limit := max(stallRefreshes*d.interval, minStallTime)
	isCatchingUp := false // Responses are then full, so a partition may have to wait for its turn.
	for n, w := range d.partitions {
		isCatchingUp = isCatchingUp || w.isBehind && positions[n] != w.position
	}
	flows := map[int32]flow{}
	for n, position := range positions {
		w := d.partitions[n]
		if w == nil {
			w = &partitionWatch{position: position}
			d.partitions[n] = w
		}
		moved := position != w.position
		next := max(position, t.startOffsets[n])
		stable, isKnown := t.stableOffsets[n]
		if !isKnown {
			stable = w.stableOffset
		}
		// The client drops aborted records, so only the end of an open transaction may move the position past them.
		awaitsTransaction := stable < t.endOffsets[n] && stable == w.stableOffset
		w.isBehind = next < min(w.stableOffset, stable)
		switch {
		case moved || !w.isBehind || isCatchingUp && w.waited < limit:
			w.waited = 0
		case isPolling && !awaitsTransaction:
			w.waited += d.interval
		}
		w.position, w.stableOffset, w.hasMoved = position, stable, w.hasMoved || moved

		if w.waited >= limit {
			flows[n] = stalled
		} else if next < stable && !w.hasMoved {
			flows[n] = untested
		}
	}
	return flows
}
