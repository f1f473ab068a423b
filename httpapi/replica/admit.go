package replica

import (
	"bytes"
	"cmp"
	"context"
	"net/http"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/share"
)

const (
	// shortBody is the size up to which a command needs no admission. Its connection takes about as much memory.
	shortBody = 32 << 10
	// admissionWait is how long a command waits for admission if the client specifies no timeout. It equals the
	// default wait for a busy worker.
	admissionWait = 40 * time.Second
)

// withRouteBody reads a request's body and calls f with it. For a command, it does so once the prompt may be decoded;
// see package admission.
//
// Ownership: unless the route is a command, body is valid only until f returns.
func (s *Server) withRouteBody(w http.ResponseWriter, r *http.Request, rt Route, f func(body []byte) error) error {
	if !rt.Command {
		return s.WithBody(w, r, f)
	}
	ticket := s.commandMemory.NewTicket()
	defer ticket.Release()
	reserve := func(body []byte, size int64) error { return notAdmitted(ticket.Reserve(rt.targetOf(body), size)) }
	body, err := s.ReadReservedBody(w, r, shortBody, reserve)
	if err != nil {
		return err
	}
	if len(body) <= shortBody {
		return f(body)
	}
	if err := reserve(body, int64(len(body))); err != nil { // The target may come after the prompt.
		return err
	}
	ctx, cancel := context.WithTimeout(r.Context(), admissionTimeout(r))
	defer cancel()
	if err := ticket.Expand(ctx, estimateTokens(body)); err != nil {
		return cmp.Or(r.Context().Err(), notAdmitted(err))
	}
	return f(body)
}

// admissionTimeout returns how long a request may wait until its prompt is decoded.
func admissionTimeout(r *http.Request) time.Duration {
	q := rest.QueryOf(r)
	timeout := cmp.Or(q.Timeout(), admissionWait)
	if !q.Boolean("wait", true) {
		timeout = min(timeout, DefaultHold)
	}
	return remainingTime(r, timeout)
}

// notAdmitted converts an error of package admission, or nil, to the error for the client. An earlier request with
// the same operation ID may still be running.
func notAdmitted(err error) error {
	if err == nil {
		return nil
	}
	return rest.Problemf(rest.CodeBusy, "this request was not started, so keep its event ID if you retry: %v", err)
}

// estimateTokens returns the approximate length of the prompt in a body, as an array or in base64.
func estimateTokens(body []byte) int64 {
	return int64(max(bytes.Count(body, []byte(",")), len(body)/8))
}

// targetOf returns the members that a body names in the route's Targets. The body may be incomplete or invalid.
func (rt Route) targetOf(body []byte) share.Target {
	var names [2]string
	for field, value := range rest.RawFields(body) {
		i := slices.Index(rt.Targets, field)
		if i < 0 {
			continue
		}
		value = bytes.TrimLeft(value, "[ \t\r\n")
		if end, ok := rest.Skip(value, 0, 0); ok {
			names[i], _ = rest.Text(value[:end])
		}
	}
	return share.Target{Member: names[0], Partner: names[1]}
}
