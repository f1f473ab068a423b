// Package bodypool reuses the buffers of commands that were refused early. Under overload, those are most of the
// requests, and collecting their garbage would take a third of a replica's CPU time.
package bodypool

import (
	"math/bits"
	"sync"
)

// pools[i] holds buffers whose capacity has i bits. Larger buffers are rare, and are left to the garbage collector.
var pools [22]sync.Pool

// Get returns an empty buffer with at least the given capacity.
func Get(capacity int) []byte {
	if class := bits.Len(uint(capacity)); class < len(pools) {
		if buffer, ok := pools[class].Get().(*[]byte); ok && cap(*buffer) >= capacity {
			return (*buffer)[:0]
		}
	}
	return make([]byte, 0, capacity+capacity/64) // It should also fit the next prompt of the same length.
}

// Put offers a buffer for reuse. Nothing may refer to it anymore.
func Put(buffer []byte) {
	if class := bits.Len(uint(cap(buffer))); class < len(pools) {
		pools[class].Put(&buffer)
	}
}
