package topology

// Packages coordinator, directory and chunks are public, so a new export would become part of their API. They set these
// functions instead when they are initialized. They import this package, which therefore cannot name their types.

// Encode returns the log entry for an update.
var Encode func(Update) []byte

// Functions whose first argument is a *directory.Directory.
var (
	// Of returns the current layout.
	Of func(directory any) *Layout
	// ApplyUpdate applies an entry, and reports whether it took effect.
	ApplyUpdate func(directory any, update Update) bool
	// Adapters returns the L2 adapters that a server has now, in its own order and without those for P2P.
	Adapters func(directory any, server string) []Adapter
)

// InSnapshot returns the address of the layout in a *directory.FullState.
var InSnapshot func(fullState any) **Layout

// Functions whose first argument is a *chunks.Table.
var (
	// MovePlacements gives each L2 placement the writer that target returns. If a pool ends up with a key twice, the
	// placement that has not moved stays. It visits all rows, unless nothing moves.
	MovePlacements func(table any, target func(Writer) Writer)
	// BytesByWriter returns the size of each writer's placements. Its cost is linear in the number of writers.
	BytesByWriter func(table any) map[Writer]int64
	// EachUsage calls visit with the totals of each writer in each key family, in no particular order. It also visits
	// L1, with an empty Writer.Backend. visit must not use the table.
	EachUsage func(table any, visit func(Usage))
)

// Usage is the amount that one writer holds of one key family.
type Usage struct {
	Writer
	Model, Salt string
	Keys, Bytes int64
}
