package fsm

import "github.com/kvctrl/kvctrl/registry"

// Check is like FSM.Check at the newest format level, for an FSM without planes.
func Check(entry []byte) error { return (&decoder{}).check(entry, registry.NewestLevel) }

// EntryVersion is the newest version of any type that this build reads.
const EntryVersion = 2
