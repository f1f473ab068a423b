package peer

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"

	"github.com/hashicorp/go-hclog"
)

const (
	// MaxBody is the limit for the body of most requests.
	MaxBody = 64 << 10
	// bodyTimeout is how long a request may take to arrive, and writeTimeout how
	// long one write of a response may take.
	bodyTimeout  = 10 * time.Second
	writeTimeout = 10 * time.Second
	// handlerTimeout is how long a Handler may take. The client's own
	// deadline is earlier; when the client gives up, its connection closes, and handling
	// ends.
	handlerTimeout = 30 * time.Second
	// idleTimeout is how long the server keeps an idle connection. The client closes it
	// earlier, so that it never writes to a connection that is being closed.
	idleTimeout = 2 * time.Minute
)

// Paths that are also open to replicas in no cluster.
const (
	PathJoin  = "/cluster/join"
	PathFound = "/cluster/found/" // and everything below it
)

// Handler handles a request of another replica. An error is sent back as the
// response.
type Handler func(ctx context.Context, from Identity, body []byte) ([]byte, error)

// Handle registers the handler of a path, before Start.
func (p *Port) Handle(path string, maxBody int, h Handler) {
	p.routes.HandleFunc("POST "+path, func(w http.ResponseWriter, r *http.Request) { serveHandler(w, r, maxBody, h) })
}

// JSONHandler adapts a function to a Handler that decodes the request and encodes the response as JSON. The type
// struct{} stands for an empty body.
func JSONHandler[Q, A any](f func(ctx context.Context, from Identity, request Q) (A, error)) Handler {
	return func(ctx context.Context, from Identity, body []byte) ([]byte, error) {
		var q Q
		if any(q) != any(struct{}{}) {
			if err := json.Unmarshal(body, &q); err != nil {
				return nil, fmt.Errorf("%w: request: %w", ErrInvalid, err)
			}
		}
		a, err := f(ctx, from, q)
		if err != nil || any(a) == any(struct{}{}) {
			return nil, err
		}
		return marshal(a), nil
	}
}

// HandleBelow registers an HTTP handler for a path prefix such as "/rest/". It must be called before Start. The handler
// can identify the caller with Sender, and must limit the size of request bodies itself.
func (p *Port) HandleBelow(path string, h http.Handler) { p.routes.Handle(path, h) }

type senderKey struct{}

// Sender returns the replica that sent a request, as given in its hello (TLS or a private network
// make that trustworthy). The URL is not set.
func Sender(ctx context.Context) (Identity, bool) {
	c, ok := ctx.Value(senderKey{}).(Claim)
	return c.Identity, ok
}

func (p *Port) newServer() (*http.ServeMux, *http.Server) {
	routes := http.NewServeMux()
	routes.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		writeError(w, &Error{Status: http.StatusNotFound, Code: codeNoPath,
			Detail: fmt.Sprintf("this replica has no handler for %.200q: run the same release on all replicas",
				r.URL.Path)})
	})
	return routes, &http.Server{
		Handler:           http.HandlerFunc(p.serve),
		ReadHeaderTimeout: helloTimeout,
		ReadTimeout:       bodyTimeout, // net/http lifts it at the end of the body
		IdleTimeout:       idleTimeout,
		MaxHeaderBytes:    16 << 10,
		ErrorLog:          p.Log.StandardLogger(&hclog.StandardLoggerOptions{ForceLevel: hclog.Warn}),
		BaseContext:       func(net.Listener) context.Context { return p.lifetime },
		ConnContext: func(ctx context.Context, c net.Conn) context.Context {
			return context.WithValue(ctx, senderKey{}, c.(*conn).from)
		},
	}
}

// Shutdown waits until all requests have ended, or ctx has. The port is already closed.
func (p *Port) Shutdown(ctx context.Context) error {
	p.calls.CloseIdleConnections()
	p.forwards.CloseIdleConnections()
	if err := p.server.Shutdown(ctx); err != nil {
		return fmt.Errorf("requests from other replicas did not finish: %w", err)
	}
	return nil
}

// serve handles one request, if the sender belongs to this replica's cluster.
func (p *Port) serve(w http.ResponseWriter, r *http.Request) {
	p.Requests.Add(1)
	from, _ := Sender(r.Context())
	self := p.self()
	same := from.ClusterID == self.ClusterID && self.ClusterID != ""
	open := isOpen(r.URL.Path)
	eitherLacksCluster := from.ClusterID == "" || self.ClusterID == ""
	if !same && !(open && eitherLacksCluster) {
		// The other node may have joined our cluster meanwhile. Its next connection will
		// show that.
		w.Header().Set("Connection", "close")
		writeError(w, &Error{Status: http.StatusForbidden, Code: codeCluster, Detail: fmt.Sprintf(
			"this is node %q of cluster %q, and the request came from cluster %q: %s is only for replicas "+
				"of the same cluster",
			self.NodeID, self.ClusterID, from.ClusterID, r.URL.Path)})
		return
	}
	if !open {
		if err := p.hooks.Guard.Admit(r.Context(), ClaimOf(r.Context())); err != nil {
			w.Header().Set("Connection", "close")
			writeError(w, &Error{Status: http.StatusForbidden, Code: codeCluster,
				Detail: "the sender is not a member of this cluster: " + err.Error()})
			return
		}
	}
	p.routes.ServeHTTP(w, r)
}

func serveHandler(w http.ResponseWriter, r *http.Request, maxBody int, h Handler) {
	body, err := readBody(http.MaxBytesReader(w, r.Body, int64(maxBody)), r.ContentLength, maxBody)
	if err != nil {
		e := &Error{Status: http.StatusBadRequest, Code: codeBody}
		e.Detail = fmt.Sprintf("the body of %s: %v", r.URL.Path, err)
		if _, tooLarge := errors.AsType[*http.MaxBytesError](err); tooLarge {
			e.Status = http.StatusRequestEntityTooLarge
			e.Code = codeBodyLimit
			e.Detail = fmt.Sprintf("the body of %s is larger than %d bytes", r.URL.Path, maxBody)
		}
		writeError(w, e)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), handlerTimeout)
	defer cancel()
	from, _ := Sender(ctx)
	response, err := h(ctx, from, body)
	if err != nil {
		writeError(w, err)
		return
	}
	w.Header().Set("Content-Type", "application/octet-stream")
	_, _ = w.Write(response) // a client that does not get it has its own deadline
}

// readBody reads a body. If its size is known, the slice has exactly that size, because
// raft keeps the slice of an entry.
func readBody(r io.Reader, size int64, maxBytes int) ([]byte, error) {
	if size < 0 || size > int64(maxBytes) {
		return io.ReadAll(r)
	}
	b := make([]byte, size)
	_, err := io.ReadFull(r, b)
	return b, err
}

func writeError(w http.ResponseWriter, err error) {
	status, body := encodeError(err)
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_, _ = w.Write(marshal(body))
}

// marshal encodes our own structs, which always have a JSON form.
func marshal(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(fmt.Sprintf("bug: cannot encode %T as JSON: %v", v, err))
	}
	return b
}
