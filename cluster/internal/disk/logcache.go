package disk

import (
	"sync"

	"github.com/hashicorp/raft"
)

const (
	// maxCachedEntries covers the small entries of many concurrent commands until all followers have them.
	maxCachedEntries = 512
	// maxCachedBytes is enough for eight full batches of cache events.
	maxCachedBytes = 4 << 20
)

// LogCache keeps the newest entries of a log in memory, because Raft reads each one again to apply it, and for each
// follower. Unlike raft.LogCache, it also limits their bytes, so it can hold many small entries.
//
// Concurrency: as for the underlying store.
type LogCache struct {
	raft.LogStore

	mu      sync.RWMutex
	entries []*raft.Log // with consecutive indexes
	bytes   uint64
}

// NewLogCache returns an empty cache. From then on, all changes to the store must go through it.
func NewLogCache(store raft.LogStore) *LogCache { return &LogCache{LogStore: store} }

// GetLog is part of raft.LogStore.
func (c *LogCache) GetLog(index uint64, l *raft.Log) error {
	if cached := c.find(index); cached != nil {
		*l = *cached
		return nil
	}
	return c.LogStore.GetLog(index, l)
}

func (c *LogCache) find(index uint64) *raft.Log {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if len(c.entries) == 0 || index < c.entries[0].Index || index > c.entries[len(c.entries)-1].Index {
		return nil
	}
	return c.entries[index-c.entries[0].Index]
}

// StoreLog is part of raft.LogStore.
func (c *LogCache) StoreLog(l *raft.Log) error { return c.StoreLogs([]*raft.Log{l}) }

// StoreLogs is part of raft.LogStore.
func (c *LogCache) StoreLogs(logs []*raft.Log) error {
	if err := c.LogStore.StoreLogs(logs); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, l := range logs {
		if n := len(c.entries); n > 0 && l.Index != c.entries[n-1].Index+1 { // as after a snapshot was installed
			c.entries = nil
			c.bytes = 0
		}
		c.entries = append(c.entries, l)
		c.bytes += entryBytes(l)
	}
	for len(c.entries) > maxCachedEntries || c.bytes > maxCachedBytes {
		c.bytes -= entryBytes(c.entries[0])
		c.entries[0] = nil
		c.entries = c.entries[1:]
	}
	return nil
}

// DeleteRange is part of raft.LogStore. It empties the cache.
func (c *LogCache) DeleteRange(lo, hi uint64) error {
	c.mu.Lock()
	c.entries = nil
	c.bytes = 0
	c.mu.Unlock()
	return c.LogStore.DeleteRange(lo, hi)
}
