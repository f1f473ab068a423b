package kafka

import "time"

// reconnectRefreshes is how many refresh intervals the MP servers get to deliver their queued events after an outage.
// By default that is 15 s; librdkafka waits up to 10 s between two attempts to connect.
const reconnectRefreshes = 3

// progress tracks up to what time the topic has been applied. Consumer.mu guards it.
type progress struct {
	appliedUntil time.Time
	// target is the metadata whose end offsets must be reached next, or nil. Newer metadata does not replace it, or a
	// consumer with a steady lag would never reach it.
	target *topicMetadata
	// outageEnd is the latest time at which the topic was known to be unreadable.
	outageEnd time.Time
}

// AppliedUntil returns a time before which all published events are known to have been applied. While the consumer
// keeps up, it trails the present by about one refresh interval.
func (c *Consumer) AppliedUntil() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.checkTarget()
	return c.progress.appliedUntil
}

// recordMetadata updates the health and the progress after a successful refresh.
func (c *Consumer) recordMetadata(t *topicMetadata) {
	err := t.checkPartitions()
	c.setHealth(err)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.checkTarget()
	reconnected := t.requestedAt.After(c.progress.outageEnd.Add(reconnectRefreshes * c.opts.Refresh))
	if err == nil && reconnected && c.progress.target == nil {
		c.progress.target = t
	}
}

// dropTarget forgets the target of an earlier session, whose topic may no longer exist.
func (c *Consumer) dropTarget() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.progress.target = nil
}

// checkTarget advances the progress if the target has been reached. The caller must hold c.mu.
func (c *Consumer) checkTarget() {
	t := c.progress.target
	if t == nil {
		return
	}
	for n, source := range t.partitions {
		if max(c.offsets.Position(source), t.startOffsets[n]) < t.endOffsets[n] {
			return
		}
	}
	c.progress.appliedUntil = t.requestedAt
	c.progress.target = nil
}
