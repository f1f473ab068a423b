package tree

// Stats counts the chunks and copies of a Tree. A copy on a server with several views counts once per view.
type Stats struct {
	// Chunks is the number of chunks that have at least one copy.
	Chunks int
	// Odd is the number of misaligned chunks, whose size is not a multiple of the block size. They are not published.
	Odd int
	// Told is the number of published copies.
	Told int
	// Broken is the number of copies that are not published because the server lacks a part of their prefix, because
	// another server of a multi-node engine lacks the chunk, or because the view excludes their tiers.
	Broken int
	// Alone is the number of copies on servers that have no view, usually because the pod map lists no pod for them.
	Alone int
}

// Stats returns the tree's current statistics, in time proportional to the number of servers and gaps.
func (t *Tree) Stats() Stats {
	stats := Stats{Chunks: t.numChunks, Odd: t.numMisaligned}
	for _, s := range t.servers {
		if len(s.views) == 0 {
			stats.Alone += s.numCopies
		}
		for _, v := range s.views {
			publishedCopies := v.Published() - v.numPublishedBridges()
			stats.Told += publishedCopies
			stats.Broken += s.numCopies - publishedCopies
		}
	}
	return stats
}
