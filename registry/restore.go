package registry

// A worker from a backup may have moved since, or still belong to the cluster that the backup was
// taken from. It is unverified until it contacts this cluster: it gets no commands or probes, and is
// not offered as a peer.

// markUnverified marks a worker that was restored from a backup. Below Level4, the mark is not part of
// the replicated state, so a replica that starts from a later snapshot does not have it.
func (r *Registry) markUnverified(w *worker) {
	w.Unverified = r.state.Level >= Level4
	// The engine may have restarted without the plugin.
	w.Plugin = false
	w.ReleasesPins = false
	w.PluginProtocol = 0
	w.RegistrationID = 0
	r.setSeparatesScopes(w, false)
	w.restored.Store(true)
}

// markVerified records that the worker has contacted this cluster.
func (w *worker) markVerified() {
	w.Unverified = false
	w.restored.Store(false)
}
