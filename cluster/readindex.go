package cluster

import (
	"context"
	"encoding/binary"
	"fmt"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/inflight"
)

const pathReadIndex = "/cluster/read-index"

// readIndexTimeout limits one fetch, so that the readers in the next batch do not wait forever.
const readIndexTimeout = 10 * time.Second

// readIndexBatcher lets concurrent linearizable reads share one fetch of the read index: a log index that includes
// everything committed before the reads began. At most one fetch runs at a time. Readers that arrive during a fetch
// form the next batch, because the running fetch may miss entries that were committed before they arrived.
//
// Concurrency: any goroutine may call get.
type readIndexBatcher struct {
	fetch func(context.Context) (index uint64, err error)
	// goroutines tracks the goroutine that runs the fetches, so that Node.Close can wait for it.
	goroutines *inflight.Gate

	mu       sync.Mutex
	next     *readBatch // the batch whose fetch has not begun; nil if no reader is waiting for one
	fetching bool       // the goroutine that runs the fetches is running
}

// readBatch is the result of one fetch. index and err are set before done is closed.
type readBatch struct {
	done  chan struct{}
	index uint64
	err   error
}

// get returns a read index whose fetch began after the call.
func (b *readIndexBatcher) get(ctx context.Context) (uint64, error) {
	batch, err := b.joinNextBatch()
	if err != nil {
		return 0, err
	}
	select {
	case <-batch.done:
		return batch.index, batch.err
	case <-ctx.Done():
		return 0, context.Cause(ctx)
	}
}

// joinNextBatch returns the next batch, and starts the goroutine that runs the fetches if necessary.
func (b *readIndexBatcher) joinNextBatch() (*readBatch, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.next == nil {
		b.next = &readBatch{done: make(chan struct{})}
	}
	if !b.fetching {
		if !b.goroutines.Enter() {
			return nil, ErrStopped
		}
		b.fetching = true
		go func() { // ends when no reader is waiting
			defer b.goroutines.Leave()
			for b.fetchNextBatch() {
			}
		}()
	}
	return b.next, nil
}

// fetchNextBatch fetches the read index for the next batch. It returns false if no reader is waiting.
func (b *readIndexBatcher) fetchNextBatch() bool {
	b.mu.Lock()
	batch := b.next
	b.next = nil
	b.fetching = batch != nil
	b.mu.Unlock()
	if batch == nil {
		return false
	}
	timedOut := fmt.Errorf("the leader's commit index was not received within %v: %w",
		readIndexTimeout, context.DeadlineExceeded)
	ctx, cancel := context.WithTimeoutCause(context.Background(), readIndexTimeout, timedOut)
	defer cancel()
	batch.index, batch.err = b.fetch(ctx)
	close(batch.done)
	return true
}

// proposeNoop commits an entry that changes nothing, and returns its index. It works only on the leader.
func (n *Node) proposeNoop(ctx context.Context) (uint64, error) {
	applied, err := n.propose(ctx, n.termBegin(n.raft().CurrentTerm()), false)
	return applied.Index, err
}

// requestReadIndex requests a read index from the leader.
func (n *Node) requestReadIndex(ctx context.Context) (uint64, error) {
	response, err := n.callLeader(ctx, pathReadIndex, nil)
	if err != nil {
		return 0, err
	}
	if len(response) != 8 {
		return 0, fmt.Errorf("response from the leader: %d bytes, want an index", len(response))
	}
	return binary.BigEndian.Uint64(response), nil
}

// serveReadIndex responds to a follower with the index of an entry that was committed after the request arrived, as
// 8 bytes in big-endian order. A replica that is not the leader does not forward the request.
func (n *Node) serveReadIndex(ctx context.Context, _ Identity, _ []byte) ([]byte, error) {
	if s, _ := n.view.get(); !s.leading {
		return nil, n.notLeading()
	}
	index, err := n.leaderReads.get(ctx)
	if err != nil {
		return nil, err
	}
	return binary.BigEndian.AppendUint64(nil, index), nil
}
