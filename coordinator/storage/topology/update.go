package topology

import "maps"

// Action selects the effect of a Change.
type Action uint8

// The actions. The numbers are stored in log entries.
const (
	// Attach replaces the record of an adapter. If its backend changes, the server's placements move along.
	Attach Action = 1
	// Relocate is like Attach, for a server that has restarted with another store. Only the placements of its running
	// process move.
	Relocate Action = 2
	// Convert is like Attach, for a server that has changed "shared". Its placements under the old setting move to the
	// new pool, and the old record is removed.
	Convert Action = 3
	// Merge moves all placements and records of the shared pool From to the pool of the Attachment.
	Merge Action = 4
	// Detach removes the record of an adapter.
	Detach Action = 5
	// Inherit moves all placements of a pool that has lost its servers to the pool of the Attachment, which may have
	// another type or "shared" setting. It changes no record.
	Inherit Action = 6
)

// Change is one step of an Update.
type Change struct {
	Action Action
	Attachment
	// From is the backend of the pool that Merge or Inherit empties, and FromServer its server if it is private.
	From, FromServer string
}

// Update is the log entry that changes the layout. It takes effect only at the revision for which it was planned, so a
// duplicate or delayed entry changes nothing.
type Update struct {
	Revision uint64
	Changes  []Change
	// Policies replaces the recorded policies if SetsPolicies is true.
	SetsPolicies bool
	Policies     []Policy
}

// Writer identifies the L2 placements that one server process has reported in one pool. The files that a scan has
// found have incarnation 0.
type Writer struct {
	Server      string
	Incarnation int64
	Backend     string
	Shared      bool
}

// Move says where the placements of an adapter go.
type Move struct {
	Action Action
	// From is the adapter's previous attachment. Its Server is empty if a whole shared pool moves.
	From, To Attachment
}

// Apply returns the layout after some changes, and the moves that they require, in order.
func (l *Layout) Apply(changes []Change) (next *Layout, moves []Move) {
	next = NewLayout(l.Revision()+1, nil, nil)
	if l != nil {
		next.attachments = maps.Clone(l.attachments)
		next.models = l.models
		next.policies = l.policies
	}
	for _, c := range changes {
		previous, recorded := next.Find(c.Adapter)
		switch {
		case c.Action == Detach:
			delete(next.attachments, c.Adapter)
			continue
		case c.Action == Merge:
			next.merge(c.From, c.Attachment)
			from := Attachment{Type: c.Type, Shared: true, Backend: c.From}
			moves = append(moves, Move{Action: Merge, From: from, To: c.Attachment})
			continue
		case c.Action == Inherit:
			from := Attachment{Adapter: Adapter{c.FromServer, Type(c.From), c.FromServer == ""}, Backend: c.From}
			moves = append(moves, Move{Action: Inherit, From: from, To: c.Attachment})
			continue
		case !recorded && len(next.attachments) >= MaxAttachments:
			continue
		case c.Action == Convert:
			old, _ := next.Find(Adapter{Server: c.Server, Type: c.Type, Shared: !c.Shared})
			delete(next.attachments, old.Adapter)
			moves = append(moves, Move{Action: Convert, From: old, To: c.Attachment})
			c.Action = Attach
		}
		next.attachments[c.Adapter] = c.Attachment
		if previous.Backend != c.Backend {
			moves = append(moves, Move{Action: c.Action, From: previous, To: c.Attachment})
		}
	}
	next.indexStores()
	return next, moves
}

// merge reattaches the members of a shared pool. It removes them if the target is private.
func (l *Layout) merge(from string, target Attachment) {
	for adapter, a := range l.attachments {
		switch {
		case !a.Shared || a.Backend != from:
		case target.Shared:
			a.Backend = target.Backend
			l.attachments[adapter] = a
		default:
			delete(l.attachments, adapter)
		}
	}
}
