package replica

import (
	"net/http"

	"github.com/kvctrl/kvctrl/httpapi/internal/admission"
)

// reservations are the parts of this replica's limits that a command holds until the leader has accepted it. Only the
// request's goroutine may use them.
type reservations struct {
	releases []func()
	// releaseSlot releases only the slot that awaitSlot has taken. It is idempotent, or nil.
	releaseSlot func()
	// refusal is set if the command was refused before its body was read, so it may go on only if it is a retry.
	refusal error
	// ticket is the command's place in its window, or nil. It outlasts the other reservations.
	ticket *admission.Ticket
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
	if reserved, ok := r.Context().Value(reservationsKey{}).(*reservations); ok && reserved.releaseSlot != nil {
		reserved.releaseSlot()
	}
}
