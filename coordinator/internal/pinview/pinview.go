// Package pinview describes which models and world sizes a directory's pins apply to.
//
// Callers: coordinator/directory sets Of. The REST API uses it to resolve and check pins.
package pinview

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// AnyWorld is the world size of a pin that covers engines of every world size. Such a pin needs format level 6.
const AnyWorld = 0

// Target is the model and the world size that a pin applies to.
type Target struct {
	Model string
	World int
}

// Table describes the pin objects of a directory. It leaves out legacy pins.
//
// Concurrency: all methods may be called from any goroutine.
type Table interface {
	// Targets returns the number of pins for each target. Its cost is linear in the number of tenants with pins.
	Targets() map[Target]int
	// Hashes returns the concatenated chunk hashes of a tenant's pin and the length of each, or nil if the tenant has
	// no pin with the ID. The caller must not modify the result.
	Hashes(salt, id string) (hashes []byte, width int)
}

// Of returns the table of a *directory.Directory.
var Of func(directory any) Table

// worldSizeShift is the bit position of the world size in LMCache's kv_rank.
const worldSizeShift = 24

// WorldSizes returns the world sizes with which any tenant stores a model, in ascending order. The result is the same
// on all replicas.
func WorldSizes(table *chunks.Table, model string) (worlds []int) {
	for _, layout := range table.EnginesIn(chunks.Space{Model: model}) {
		worlds = append(worlds, int(layout[0].Ranks>>worldSizeShift))
	}
	return slices.Compact(worlds)
}
