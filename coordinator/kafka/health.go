package kafka

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
)

// Health says whether the leader can read the topic. The zero value means that it can.
type Health struct {
	// Error is the reason why some or all partitions cannot be read.
	Error string
	// TopicMissing is true if the brokers respond, but have no such topic. That is normal until a server has published.
	TopicMissing bool
}

// Blocked reports whether an unreadable topic may be holding back events.
func (h Health) Blocked() bool { return h.Error != "" && !h.TopicMissing }

// errConnecting is the state of a new leader.
var errConnecting = errors.New("the brokers have not responded yet")

// Health returns the outcome of the latest attempt to read the topic. It is zero unless this replica is the leader.
func (c *Consumer) Health() Health {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.health
}

// setHealth records why the topic cannot be read, or nil.
func (c *Consumer) setHealth(err error) {
	var health Health
	if err != nil {
		health = Health{Error: err.Error(), TopicMissing: errors.Is(err, kerr.UnknownTopicOrPartition)}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.health.Error != "" && c.health.Error != errConnecting.Error() {
		c.progress.outageEnd = time.Now()
	}
	c.health = health
}

// forgetOffsets discards the offsets of the latest metadata, so that the lag is unknown instead of out of date.
func (c *Consumer) forgetOffsets() {
	if t := c.metadata.Load(); t != nil {
		c.metadata.Store(&topicMetadata{partitions: t.partitions})
	}
}

// checkPartitions returns an error if a partition has no end offset, as when its only broker is down, or if it has
// stalled.
func (t *topicMetadata) checkPartitions() error {
	for _, n := range slices.Sorted(maps.Keys(t.partitions)) {
		if _, known := t.endOffsets[n]; !known {
			return fmt.Errorf("partition %d is unavailable", n)
		}
		if t.flows[n] == stalled {
			return fmt.Errorf("partition %d is unavailable: its broker does not deliver the unread records", n)
		}
	}
	return nil
}
