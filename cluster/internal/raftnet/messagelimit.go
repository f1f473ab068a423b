package raftnet

import (
	"sync"

	"github.com/hashicorp/raft"
)

// smallMessageBytes limits the entries in a small message, unless the message has a single entry. A 12 Mbit/s link
// carries that size within the transport's timeout of 3 s.
const smallMessageBytes = 4 << 20

// messageLimit limits the size of messages to a peer after a large one has failed, until the
// peer has caught up. raft counts entries, not bytes, and 64 full entries are 29 MB. If a
// slow link or a busy processor cannot take them in time, raft sends the same ones forever.
//
// Other messages stay large, because raft reads 64 entries from the log for each message.
//
// Concurrency: any goroutine.
type messageLimit struct{ small sync.Map } // keyed by raft.ServerID

// next returns the entries to send to the peer now: all of them, or the first ones.
func (p *messageLimit) next(id raft.ServerID, entries []*raft.Log) []*raft.Log {
	if _, small := p.small.Load(id); !small {
		return entries
	}
	fit := countFitting(entries)
	if fit == len(entries) {
		p.small.Delete(id)
	}
	return entries[:fit]
}

// failed records that a message with these entries was not acknowledged.
func (p *messageLimit) failed(id raft.ServerID, entries []*raft.Log) {
	if countFitting(entries) < len(entries) {
		p.small.Store(id, nil)
	}
}

// countFitting returns the number of leading entries that fit into a small message.
func countFitting(entries []*raft.Log) int {
	size := 0
	for i, e := range entries {
		size += len(e.Data)
		if size > smallMessageBytes && i > 0 {
			return i
		}
	}
	return len(entries)
}
