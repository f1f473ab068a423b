package replica

import "net/http"

// reservations are the parts of this replica's limits that a command holds until the leader has accepted it. Only the
// request's goroutine may use them.
type reservations struct {
	releases []func()
	// endProposing releases only the slot of a command that this replica proposes directly. It is idempotent, or nil.
	endProposing func()
	// isOverflow means that the command has found the queue of bodies full, so it may go on only if it is a retry.
	isOverflow bool
}

// reservationsKey is the context key of a command's reservations.
type reservationsKey struct{}

func (r *reservations) add(release func()) { r.releases = append(r.releases, release) }

// release is idempotent.
func (r *reservations) release() {
	for _, release := range r.releases {
		release()
	}
	r.releases = nil
}

// releaseBody releases the reservations of a request, if it has any. The caller must no longer refer to the body.
func releaseBody(r *http.Request) {
	if reserved, ok := r.Context().Value(reservationsKey{}).(*reservations); ok {
		reserved.release()
	}
}

// Committed lets the route's next command start. The Fields handler of a command calls it once its entry is in the log,
// before it waits for anything else. It has no effect for other requests.
func (s *Server) Committed(r *http.Request) {
	if reserved, ok := r.Context().Value(reservationsKey{}).(*reservations); ok && reserved.endProposing != nil {
		reserved.endProposing()
	}
}
