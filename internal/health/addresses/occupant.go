package addresses

// Occupant is what a process at a worker's command address has shown of its identity.
type Occupant int

// The values of Occupant.
const (
	// Unknown has not responded in time. It may be the worker, and busy.
	Unknown Occupant = iota
	// Worker has responded as the worker would. Engines without the plugin cannot be told from each other.
	Worker
	// Stranger has rejected the worker's name.
	Stranger
	// Mismatch lacks something that the worker has: a socket for commands, or the plugin's fence.
	Mismatch
)
