package rest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
)

// baseNode is the part of the Raft node that a Server needs. *cluster.Node implements baseNode.
type baseNode interface {
	NodeID() string
	// IsLeader and Leader must not block, even without a quorum.
	IsLeader() bool
	Leader() (cluster.Leader, bool)
	// Read waits until the state is as fresh as r requires. For the zero r, Read does not wait.
	Read(ctx context.Context, r cluster.Read) (cluster.Freshness, error)
}

// maxHeaderBytes is the largest size of a request's headers.
const maxHeaderBytes = 64 << 10

// Options are the dependencies and limits of a REST server. Node and Applied are required. Defaults are in parentheses.
type Options struct {
	// Name identifies the server in log and error messages.
	Name string
	// Rival names the program that most likely holds the port if listening fails, for the error message.
	Rival string
	Node  baseNode
	// Applied returns a lower bound of the log index that this replica has applied.
	Applied func() uint64
	// Explain converts a handler's error to a Problem (ProblemOf).
	Explain func(error) *Problem

	// Addr is the address to listen on; with port 0, the system chooses one.
	Addr string
	// TLSCert and TLSKey are files. If they are set, the server accepts only TLS. With
	// TLSClientCA, clients must present a certificate that this CA has signed.
	TLSCert, TLSKey, TLSClientCA string
	// TLSServerCA is the file with which the replicas verify each other's TLSCert. The server only watches its expiry.
	TLSServerCA string

	// PageNames are further host names that a server without authentication trusts. See IsTrustedHost.
	PageNames []string

	// MaxBody is the largest size of a body in bytes (32 MiB); larger ones get 413.
	MaxBody int64
	// MaxBodies is the largest total size in bytes of all bodies that are being handled
	// (256 MiB or twice MaxBody, whichever is larger); beyond it, requests get 503. Token ids
	// take up to five times as much memory. Commands have a separate budget.
	MaxBodies int64
	// MaxConns is the largest number of client connections (8192); further ones are closed
	// at once. An idle connection takes 23 KB and a file descriptor, so keep this well
	// below the process's limit of open files.
	MaxConns int

	// ReadWait is how long a read waits for the requested freshness if the client gives no
	// timeout (10 s).
	ReadWait time.Duration
	// HeaderTimeout (10 s) and BodyTimeout (30 s) limit how long a client may take to send
	// headers and body, WriteTimeout (30 s) how long it may take to receive the response, and
	// IdleTimeout (120 s) the pause between two requests.
	HeaderTimeout, BodyTimeout, WriteTimeout, IdleTimeout time.Duration
	// DrainTimeout is how long running requests may take to finish after Serve's context
	// has ended (5 s).
	DrainTimeout time.Duration

	Logger hclog.Logger
}

const (
	DefaultDrainTimeout = 5 * time.Second
	DefaultMaxConns     = 8192
)

// WithDefaults returns a copy of o in which unset options have their default values.
func (o Options) WithDefaults() Options {
	o.MaxBody = cmp.Or(o.MaxBody, 32<<20)
	o.MaxBodies = cmp.Or(o.MaxBodies, max(256<<20, 2*o.MaxBody))
	o.MaxConns = cmp.Or(o.MaxConns, DefaultMaxConns)
	o.ReadWait = cmp.Or(o.ReadWait, 10*time.Second)
	o.HeaderTimeout = cmp.Or(o.HeaderTimeout, 10*time.Second)
	o.BodyTimeout = cmp.Or(o.BodyTimeout, 30*time.Second)
	o.WriteTimeout = cmp.Or(o.WriteTimeout, 30*time.Second)
	o.IdleTimeout = cmp.Or(o.IdleTimeout, 120*time.Second)
	o.DrainTimeout = cmp.Or(o.DrainTimeout, DefaultDrainTimeout)
	if o.Logger == nil {
		o.Logger = hclog.NewNullLogger()
	}
	if o.Explain == nil {
		o.Explain = ProblemOf
	}
	return o
}

// Validate checks the options after WithDefaults. The error lists every problem.
func (o Options) Validate() error {
	var errs []error
	require := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	_, _, err := net.SplitHostPort(o.Addr)
	require(err == nil, "address %q: want host:port", o.Addr)
	require((o.TLSCert == "") == (o.TLSKey == ""), "TLS certificate %q and key %q: want both or none",
		o.TLSCert, o.TLSKey)
	require(o.TLSClientCA == "" || o.TLSCert != "", "TLS client CA %q requires a server certificate",
		o.TLSClientCA)
	require(o.MaxBody >= 1024, "maximum body size %d bytes: want at least 1024", o.MaxBody)
	require(o.MaxBodies >= o.MaxBody, "total size of all bodies %d: want at least the maximum body size, %d",
		o.MaxBodies, o.MaxBody)
	require(o.MaxConns > 0, "maximum number of connections %d: want at least 1", o.MaxConns)
	for _, d := range []struct {
		name string
		v    time.Duration
	}{
		{"read wait", o.ReadWait}, {"header timeout", o.HeaderTimeout}, {"body timeout", o.BodyTimeout},
		{"write timeout", o.WriteTimeout}, {"idle timeout", o.IdleTimeout}, {"drain timeout", o.DrainTimeout},
	} {
		require(d.v > 0, "%s %v: want more than 0", d.name, d.v)
	}
	return errors.Join(errs...)
}
