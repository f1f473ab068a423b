package tree

import "github.com/kvctrl/kvctrl/routers"

// Tell calls Update.
//
// Deprecated: use Update.
func (t *Tree) Tell(chunks []routers.Chunk) { t.Update(chunks) }

// Told calls Published.
//
// Deprecated: use Published.
func (v *View) Told() int { return v.Published() }
