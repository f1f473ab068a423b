package raftnet

import (
	"encoding/binary"
	"time"

	"github.com/hashicorp/raft"
)

// CommitPoint states that the log up to Index includes everything that was committed at time At. Only the leader of
// Term can issue one. Raft's LeaderCommitIndex is not sufficient: it has no timestamp, and at the start of a term it
// can lag behind what is committed.
type CommitPoint struct {
	Term  uint64
	Index uint64
	At    time.Duration // on the leader's clock
}

// Each message from the leader carries a commit point in its Leader field. hashicorp/raft fills that field only for old
// versions, and ignores it when RPCHeader.Addr is set. The first byte distinguishes a commit point from an address.
const pointBytes = 1 + 8 + 8

//lint:ignore SA1019 the field is free for this use because raft has deprecated it
func pointField(r *raft.AppendEntriesRequest) *[]byte { return &r.Leader }

func (p CommitPoint) encodeInto(r *raft.AppendEntriesRequest) {
	b := binary.BigEndian.AppendUint64(make([]byte, 1, pointBytes), p.Index)
	*pointField(r) = binary.BigEndian.AppendUint64(b, uint64(p.At))
}

// decodeCommitPoint returns the commit point that a request carries, if any.
func decodeCommitPoint(r *raft.AppendEntriesRequest) (CommitPoint, bool) {
	b := *pointField(r)
	if len(b) != pointBytes || b[0] != 0 {
		return CommitPoint{}, false
	}
	return CommitPoint{r.Term, binary.BigEndian.Uint64(b[1:]), time.Duration(binary.BigEndian.Uint64(b[9:]))}, true
}
