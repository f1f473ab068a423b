package routing

// Rejoin tells the router that a server is new or back from a restart. Its computed tokens become the mean of the
// servers that have computed any, because it would otherwise attract every request until it had caught up with them.
func (r *Router) Rejoin(server int) {
	var sum, others int64
	for i, l := range r.load {
		if i != server && l.computedTokens > 0 {
			sum += l.computedTokens
			others++
		}
	}
	r.load[server].computedTokens = sum / max(others, 1)
}
