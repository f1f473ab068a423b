package plan

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// ListAdapters asks a server for its L2 adapters.
type ListAdapters struct {
	Server directory.Server

	Types []string // one element for each adapter
	Err   error    // an *Error
}

// List requests one page of the keys in a server's first L2 adapter of a type. Any page may be short or empty: a store
// may return fewer objects than requested, and LMCache leaves out those whose names it cannot read.
type List struct {
	Server  directory.Server
	Adapter string
	Token   string // the Next of the previous page, or empty

	Objects []ListedObject
	Next    string // empty on the last page
	Err     error  // an *Error
}

// ListedObject is a key in a listing, with its size in bytes.
type ListedObject struct {
	chunks.Key
	Size int64
}

func (*ListAdapters) action() {}
func (*List) action()         {}
