package api

import (
	"context"
	"slices"
	"sync"
)

// chunkSet is a set of chunk hashes.
type chunkSet map[string]bool

// chunkTurns lets requests that share a chunk take turns in the order of their arrival. A request therefore also waits
// for an earlier one that is still waiting itself. The zero value is ready to use.
type chunkTurns struct {
	mu     sync.Mutex
	queues map[string][]*turn // by hash, oldest first
}

// A turn begins when it is the first in the queues of all its chunks.
type turn struct {
	behind int // the number of queues in which it is not the first
	begun  chan struct{}
}

// await waits until the caller has the turn for all hashes, or ctx ends. hashes must not change before the turn ends.
func (t *chunkTurns) await(ctx context.Context, hashes chunkSet) (end func(), err error) {
	own := t.join(hashes)
	select {
	case <-own.begun:
		return func() { t.leave(own, hashes) }, nil
	case <-ctx.Done():
		t.leave(own, hashes)
		return nil, ctx.Err()
	}
}

func (t *chunkTurns) join(hashes chunkSet) *turn {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.queues == nil {
		t.queues = map[string][]*turn{}
	}
	own := &turn{begun: make(chan struct{})}
	for hash := range hashes {
		if len(t.queues[hash]) > 0 {
			own.behind++
		}
		t.queues[hash] = append(t.queues[hash], own)
	}
	if own.behind == 0 {
		close(own.begun)
	}
	return own
}

func (t *chunkTurns) leave(own *turn, hashes chunkSet) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for hash := range hashes {
		place := slices.Index(t.queues[hash], own)
		queue := slices.Delete(t.queues[hash], place, place+1)
		if len(queue) == 0 {
			delete(t.queues, hash)
			continue
		}
		t.queues[hash] = queue
		if place == 0 {
			next := queue[0]
			next.behind--
			if next.behind == 0 {
				close(next.begun)
			}
		}
	}
}
