package index

// Sample does nothing, and never calls its callback.
//
// Deprecated: The diagnosis of cache misses, which Sample served, no longer samples keys. There is no direct
// replacement. Use [Index.Holders] to look up a key, or [Index.Freeze] to read all keys.
func (x *Index[V]) Sample(int, func(key Key, holders []*Holder[V]) bool) {}
