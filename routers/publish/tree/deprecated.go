package tree

import "github.com/kvctrl/kvctrl/routers"

// Tell calls Update.
//
// Deprecated: Use Update.
func (t *Tree) Tell(chunks []routers.Chunk) { t.Update(chunks) }

// Told calls Published.
//
// Deprecated: Use Published.
func (v *View) Told() int { return v.Published() }

// Namer is the former name of BlockHasher.
//
// Deprecated: Use BlockHasher.
type Namer = BlockHasher

// Counts is the former name of Stats.
//
// Deprecated: Use Stats.
type Counts = Stats

// Counts calls Stats.
//
// Deprecated: Use Stats.
func (t *Tree) Counts() Stats { return t.Stats() }

// Age calls AdvanceEpoch.
//
// Deprecated: Use AdvanceEpoch.
func (t *Tree) Age() { t.AdvanceEpoch() }

// Lost calls TruncatedAt.
//
// Deprecated: Use TruncatedAt.
func (v *View) Lost() uint64 { return v.TruncatedAt() }
