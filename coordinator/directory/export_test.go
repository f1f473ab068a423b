package directory

// InCurrentGeneration reports whether the current generation has a chunk's token IDs, so that a proposer can omit them
// from the log. After DropGenerations, it reports whether the prefix store has the token IDs and will keep them.
func (d *Directory) InCurrentGeneration(hash []byte) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.prefixStoreOnly {
		return !d.Prefixes().Needs(hash)
	}
	return d.generations.current.byHash[string(hash)] != nil
}
