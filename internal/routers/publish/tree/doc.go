// Package tree decides which chunks are published to routers.
//
// A router discards a block whose parent it does not know, and an engine can reuse a chunk only
// together with its whole prefix. A chunk is therefore published for a server only while that server
// holds the chunk and all of its ancestors, in any tier. An ancestor that the engines can get elsewhere
// is published as a bridge (see gaps.go).
//
// A Tree holds the prefix tree of the chunks that a routers.Source reports. A View is the part of the
// tree that is published for one server. A reader consumes a View like a log. A position is
// the sequence number of a change in the view:
//
//	t := tree.New(16, nil)
//	v := tree.NewView("mp-node-1", routers.CPU|routers.Disk, false)
//	t.Open(v)
//	t.Update(chunks)
//	items, next := v.Read(position, resync, maxTokens, nil)
//
// A View stores only the published chunks, in publication order, and the recent changes. It keeps no
// state per reader. A reader that is slow, or that starts at position 0, receives the current state.
//
// A chunk is published when it enters a view, and retracted when it leaves the view. Routers index blocks,
// which are smaller than chunks, so the reader sends each chunk as several blocks.
//
// The package has no goroutines, locks or clock. Its caller, internal/routers/publish, serializes all calls.
// docs/glossary.md defines the terms.
package tree
