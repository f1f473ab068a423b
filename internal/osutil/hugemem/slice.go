package hugemem

import "unsafe"

// Resize moves the elements of s to a new slice with at least the given capacity, which must not be below len(s). The
// new slice is in r if it is large enough, and otherwise on the Go heap. T must not contain pointers.
//
// s must be nil, or start at the same element and have the same capacity as an earlier result for r. Its memory is
// released.
func Resize[T any](r *Region, s []T, capacity int) []T {
	var resized []T
	size := int(unsafe.Sizeof(*new(T)))
	if mem := r.Alloc(capacity * size); mem != nil {
		resized = unsafe.Slice((*T)(unsafe.Pointer(unsafe.SliceData(mem))), capacity)[:0]
	} else {
		resized = make([]T, 0, capacity)
	}
	resized = append(resized, s...)
	Release(r, s)
	return resized
}

// Append is like the built-in append, for a slice that Resize accepts.
func Append[T any](r *Region, s []T, value T) []T {
	if len(s) == cap(s) {
		s = Resize(r, s, len(s)+len(s)/4+16)
	}
	return append(s, value)
}

// Release frees the memory of a slice that Resize accepts. The slice must not be used afterwards.
func Release[T any](r *Region, s []T) {
	r.freeIfOwned(unsafe.Pointer(unsafe.SliceData(s)), cap(s)*int(unsafe.Sizeof(*new(T))))
}
