// Package warmpool reuses large buffers.
//
// A sync.Pool keeps a value for each processor, and drops the values that two garbage collections have not seen in use.
// With buffers of megabytes and few users at a time, it therefore holds several buffers and still misses often, and
// each miss brings the next collection closer.
package warmpool

import (
	"sync"
	"sync/atomic"
)

// Pool is a sync.Pool that keeps one value permanently, and offers it to all processors. The zero value is empty.
type Pool[T any] struct {
	warm   atomic.Pointer[T]
	others sync.Pool
}

// Get returns an unused value, or a new zero value.
func (p *Pool[T]) Get() *T {
	if value := p.warm.Swap(nil); value != nil {
		return value
	}
	if value, ok := p.others.Get().(*T); ok {
		return value
	}
	return new(T)
}

// MaxWarmBytes is the size of the largest value that a Pool keeps permanently. One second of cache events from a server
// with long prompts and eight ranks takes 10 to 20 MiB.
const MaxWarmBytes = 32 << 20

// Put offers a value that holds about size bytes for reuse.
func (p *Pool[T]) Put(value *T, size int) {
	if size > MaxWarmBytes || !p.warm.CompareAndSwap(nil, value) {
		p.others.Put(value)
	}
}
