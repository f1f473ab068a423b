package relay

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/netutil/listenerr"
	"github.com/kvctrl/kvctrl/internal/osutil/dirlock"
)

// Options configure a Relay. Replicas and DataDir are required.
type Options struct {
	// Addr is the address to listen on; with port 0, the system chooses one.
	Addr string
	// Replicas are the URLs of the coordinator, any of which will do.
	Replicas []string
	TLS      *tls.Config // for https; nil for the system's CAs
	// Key is shown with events until a client has presented one that a replica accepts. Keys
	// of clients are not written to the disk.
	Key string

	// DataDir is the directory for events that are not delivered yet. Nothing else may use it.
	DataDir string
	// MaxBytes bounds what waits there, compressed (1 GiB).
	MaxBytes int64

	Logger hclog.Logger
}

// DefaultMaxBytes is the default of Options.MaxBytes.
const DefaultMaxBytes = 1 << 30

// What follows fits to LMCache's clients. They wait 10 s for registrations, heartbeats and
// chunk sizes, 2 s for events and 1 s for blend lookups.
const (
	patience   = 250 * time.Millisecond // until another replica is asked, too
	hold       = 8 * time.Second        // how long a request waits for a replica that answers it
	shortPause = 100 * time.Millisecond // between rounds in which no replica does, doubled up to
	longPause  = time.Second
	lastTry    = 5 * time.Second // to deliver what waits, when the relay stops

	// To deliver one body, which a replica holds for 5 s, there is the short time and a second for each MiB. That is
	// doubled if it is not enough, up to the long one.
	shortAttempt, longAttempt = 7 * time.Second, time.Minute
)

// validate returns the parsed URLs, or all errors at once.
func (o Options) validate() (replicas []*url.URL, err error) {
	var faults []error
	if _, _, err := net.SplitHostPort(o.Addr); err != nil {
		faults = append(faults, fmt.Errorf("address %q: want host:port", o.Addr))
	}
	for _, text := range o.Replicas {
		u, err := url.Parse(text)
		if err != nil || u.Host == "" {
			faults = append(faults, fmt.Errorf("replica %q: want a URL", text))
			continue
		}
		replicas = append(replicas, u)
	}
	if len(o.Replicas) == 0 {
		faults = append(faults, errors.New("no replica URL given"))
	}
	if o.DataDir == "" {
		faults = append(faults, errors.New("no data directory given"))
	}
	if o.MaxBytes < 1<<20 {
		faults = append(faults, fmt.Errorf("event buffer of %d bytes: want at least %d", o.MaxBytes, 1<<20))
	}
	return replicas, errors.Join(faults...)
}

// Relay is the server. New creates it, Open starts listening, and Serve works until its
// context ends.
type Relay struct {
	Options
	replicas *replicas
	counts   counts

	lock     *dirlock.Lock
	spool    *spool
	listener net.Listener
}

// New returns a relay that does not listen yet.
func New(o Options) (*Relay, error) {
	o.MaxBytes = cmp.Or(o.MaxBytes, DefaultMaxBytes)
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	urls, err := o.validate()
	if err != nil {
		return nil, err
	}
	r := &Relay{Options: o, replicas: newReplicas(urls, o.TLS)}
	if o.Key != "" {
		r.replicas.keys.learn(http.Header{"Authorization": {"Bearer " + o.Key}})
	}
	return r, nil
}

// Open locks and reads the data directory, and starts listening. Connections wait until Serve
// is called. After an error, nothing is left open.
func (r *Relay) Open() (err error) {
	if err := os.MkdirAll(r.DataDir, 0o700); err != nil {
		return err
	}
	if r.lock, err = dirlock.Acquire(r.DataDir); err != nil {
		return err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, r.lock.Release())
		}
	}()
	if r.spool, err = openSpool(r.DataDir, r.MaxBytes); err != nil {
		return fmt.Errorf("events in %s: %w", r.DataDir, err)
	}
	if r.listener, err = net.Listen("tcp", r.Options.Addr); err != nil {
		return listenerr.Explain(err, "stop the process that uses the port, or choose another one")
	}
	return nil
}

// Addr returns the address that the relay listens on.
func (r *Relay) Addr() string { return r.listener.Addr().String() }

// Serve answers requests and delivers events until ctx ends. Then it lets running requests
// finish, and gives what waits a last chance. It returns nil unless the listener failed.
func (r *Relay) Serve(ctx context.Context) error {
	life, end := context.WithCancel(context.WithoutCancel(ctx))
	defer end()
	server := &http.Server{
		Handler:           r.handler(),
		ReadHeaderTimeout: 10 * time.Second,
		IdleTimeout:       2 * time.Minute,
		ErrorLog:          r.Logger.StandardLogger(&hclog.StandardLoggerOptions{ForceLevel: hclog.Debug}),
		BaseContext:       func(net.Listener) context.Context { return life },
	}
	stopping := make(chan struct{})
	var work sync.WaitGroup
	work.Go(func() { r.deliver(life, stopping) })
	failed := make(chan error, 1)
	work.Go(func() { failed <- server.Serve(r.listener) }) // until Shutdown
	if n, bytes, _ := r.spool.size(); n > 0 {
		r.Logger.Info("found buffered events from a previous run", "requests", n, "bytes", bytes)
	}

	var err error
	select {
	case err = <-failed:
		failed <- nil
	case <-ctx.Done():
	}
	limit, cancel := context.WithTimeout(life, lastTry)
	defer cancel()
	if server.Shutdown(limit) != nil {
		_ = server.Close()
	}
	close(stopping)
	timer := time.AfterFunc(lastTry, end)
	defer timer.Stop()
	work.Wait()
	end()
	r.replicas.close()
	if n, bytes, _ := r.spool.size(); n > 0 {
		r.Logger.Warn("undelivered events remain on disk until the next start", "requests", n, "bytes", bytes,
			"data_dir", r.DataDir)
	}
	return errors.Join(err, r.lock.Release())
}

// handler has the relay's own endpoints below /relay/, where LMCache's coordinator has none.
func (r *Relay) handler() http.Handler {
	pass := &httputil.ReverseProxy{
		Rewrite: func(p *httputil.ProxyRequest) {
			p.Out.URL.RawQuery = p.In.URL.RawQuery // also what Go would not parse
			// A replica on the same machine must not mistake a relayed request for that of a local client.
			p.Out.Header.Add("Via", "1.1 kvctrld-relay")
		},
		Transport:     r.replicas,
		FlushInterval: -1, // at once: an answer may be a stream
		ErrorLog:      r.Logger.StandardLogger(&hclog.StandardLoggerOptions{ForceLevel: hclog.Debug}),
		ErrorHandler:  r.unanswered,
	}
	metrics := r.metrics()
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		switch {
		case rest.OfAnotherSite(req) || rest.UnderAnotherName(req, nil): // it would show them the MP server's key
			answer(w, http.StatusForbidden,
				problem{"the relay does not accept write requests from browsers", "forbidden"})
		case req.URL.Path == "/events" && req.Method == http.MethodPost:
			r.events(w, req)
		case req.URL.Path == "/relay/healthz":
			r.healthz(w)
		case req.URL.Path == "/relay/metrics":
			metrics.ServeHTTP(w, req)
		default:
			pass.ServeHTTP(w, req)
		}
	})
}
