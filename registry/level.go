package registry

// Format levels. The level of the state says what the cluster writes: which fields its
// snapshots and entries have, and which effect an entry has. What a build can read is
// another thing: everything up to NewestLevel. So builds of two releases run side by side
// as long as the level is one that both know. cluster raises it once every replica can
// read the next one; it never goes down.
//
// Whatever a level adds is guarded by it: `if r.state.Level >= Level2` in what changes the
// state, and State.Level where the state is encoded or hashed.
const (
	Level1 = 1 // the first release
	Level2 = 2 // the state has its level; events register their worker
	Level3 = 3 // keys of MP servers have tags
	Level4 = 4 // jobs and pins are objects with ids; writes carry their preconditions

	// NewestLevel is the highest level that this build reads.
	NewestLevel = Level4
)

// Level returns the format level of the state.
func (r *Registry) Level() int {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.state.Level
}

// RaiseLevel raises the format level. A lower one than the state's changes nothing.
func (r *Registry) RaiseLevel(level int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.state.Level = max(r.state.Level, level)
}
