package rest

import (
	"math/bits"
	"sync"
)

// recycledBodies reuses the buffers of commands that were rejected early. Under overload, those are most of the
// requests, and collecting their garbage would take a third of a replica's CPU time.
//
// recycledBodies[i] holds buffers whose capacity has i bits. Larger buffers are rare, and are left to the garbage
// collector.
var recycledBodies [22]sync.Pool

// recycledBody returns an empty buffer with at least the given capacity.
func recycledBody(capacity int) []byte {
	if class := bits.Len(uint(capacity)); class < len(recycledBodies) {
		if buffer, ok := recycledBodies[class].Get().(*[]byte); ok && cap(*buffer) >= capacity {
			return (*buffer)[:0]
		}
	}
	return make([]byte, 0, capacity+capacity/64) // It should also fit the next prompt of the same length.
}

// RecycleBody offers a buffer for reuse. Nothing may refer to it anymore.
func RecycleBody(buffer []byte) {
	if class := bits.Len(uint(cap(buffer))); class < len(recycledBodies) {
		recycledBodies[class].Put(&buffer)
	}
}
