package relay

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/netutil/listenerr"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/internal/osutil/dirlock"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
)

// Options configure a Relay. Replicas and DataDir are required.
type Options struct {
	// Addr is the address to listen on. With port 0, the system chooses a port.
	Addr string
	// Listener, if set, is used instead of Addr. It is meant for a socket that stays open between two processes.
	Listener net.Listener
	// Replicas are the URLs of some of the coordinator's replicas, the seeds. The relay learns the others from them.
	Replicas []string
	// TLS configures connections to https replicas. If TLS is nil, the system's CAs are used.
	TLS *tls.Config
	// ReloadTLS, if set, replaces TLS for certificates that change. It is called for every request, and must return the
	// same pointer while nothing has changed.
	ReloadTLS func() *tls.Config
	// Key is the API key of the MP servers. The relay checks any other key with the cluster.
	Key string

	// DataDir is the directory for undelivered events. The relay locks the directory for its exclusive use.
	DataDir string
	// MaxBytes limits the compressed size of the undelivered events. The default is DefaultMaxBytes.
	MaxBytes int64

	// WrapProxy, if set, wraps the transport of all requests other than cache events.
	WrapProxy func(http.RoundTripper) http.RoundTripper

	Logger hclog.Logger
}

// DefaultMaxBytes is the default of Options.MaxBytes.
const DefaultMaxBytes = 1 << 30

// The timeouts fit those of an MP server, which waits 10 s for a registration, a heartbeat or the chunk size, 2 s
// for POST /events, and 1 s for a CacheBlend lookup.
const (
	// hedgeDelay is the time without a response after which an idempotent request is also sent to the next replica.
	hedgeDelay = 250 * time.Millisecond
	// proxyTimeout limits the total time for an idempotent proxied request, including retries.
	proxyTimeout = 8 * time.Second
	// minBackoff and maxBackoff bound the delay after a round in which every replica failed.
	minBackoff = 100 * time.Millisecond
	maxBackoff = time.Second

	// minDeliveryTimeout is the initial timeout of a delivery attempt, to which one second per MiB is added. A
	// replica may wait 5 s for the commit.
	minDeliveryTimeout = 7 * time.Second
	// maxDeliveryTimeout caps the timeout of a delivery attempt, which doubles after each round that timed out.
	maxDeliveryTimeout = time.Minute
)

// validate checks the options and returns the parsed replica URLs. The error lists every problem.
func (o Options) validate() (replicas []*url.URL, err error) {
	var errs []error
	if !listenerr.IsAddress(o.Addr) {
		errs = append(errs, fmt.Errorf("address %q: want host:port", o.Addr))
	}
	for _, text := range o.Replicas {
		u, err := url.Parse(text)
		if err != nil || u.Host == "" {
			errs = append(errs, fmt.Errorf("replica %q: want a URL", text))
			continue
		}
		replicas = append(replicas, u)
	}
	if len(o.Replicas) == 0 {
		errs = append(errs, errors.New("no replica URL given"))
	}
	if len(replicas) == 1 && isOwnAddress(replicas[0], o.Addr) {
		errs = append(errs, fmt.Errorf("coordinator %s points at this process itself: want a replica's URL",
			replicas[0]))
	}
	if o.DataDir == "" {
		errs = append(errs, errors.New("no data directory given"))
	}
	if o.MaxBytes < 1<<20 {
		errs = append(errs, fmt.Errorf("event buffer of %d bytes: want at least %d", o.MaxBytes, 1<<20))
	}
	return replicas, errors.Join(errs...)
}

// isOwnAddress reports whether a URL obviously leads to the listen address. headerRelay catches the other loops.
func isOwnAddress(u *url.URL, listen string) bool {
	host, port, _ := net.SplitHostPort(listen)
	switch {
	case u.Port() != port:
		return false
	case u.Hostname() == host:
		return true
	case u.Hostname() == "localhost" && host == "127.0.0.1":
		return true
	}
	return loopback.IsWildcard(host) && loopback.Is(u.Hostname())
}

// Relay is the relay server. Create a Relay with New, and then call Open and Serve.
type Relay struct {
	Options
	replicas  *replicaSet
	counters  counters
	startedAt time.Time
	logLimit  loglimit.Limiter

	lock     *dirlock.Lock
	spool    *spool
	listener net.Listener

	plainUntil time.Time // when to try compressed events again; only the delivery uses it
}

// New validates the options and returns a relay that is not listening yet.
func New(o Options) (*Relay, error) {
	o.MaxBytes = cmp.Or(o.MaxBytes, DefaultMaxBytes)
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	urls, err := o.validate()
	if err != nil {
		return nil, err
	}
	if o.ReloadTLS == nil {
		o.ReloadTLS = func() *tls.Config { return o.TLS }
	}
	return &Relay{
		Options: o, replicas: newReplicaSet(urls, o.Key, o.ReloadTLS), startedAt: time.Now(),
		logLimit: loglimit.Limiter{Interval: time.Minute, Max: 2},
	}, nil
}

// Open locks and loads the data directory, and starts listening. Connections are queued until Serve is called.
// After an error, nothing is left open.
func (r *Relay) Open() (err error) {
	listener := r.Listener
	var listenErr error
	if listener == nil {
		listener, listenErr = net.Listen("tcp", r.Options.Addr)
	}
	if listenErr != nil {
		listenErr = listenerr.Explain(listenErr, "stop the process that uses the port, or choose another one")
		// Create no files. If there are some, their lock may give a better error, which names the other process.
		if _, err := os.Stat(r.DataDir); err != nil {
			return listenErr
		}
	}
	defer func() {
		if err != nil && listener != nil {
			_ = listener.Close()
		}
	}()
	if err := os.MkdirAll(r.DataDir, 0o700); err != nil {
		return err
	}
	if r.lock, err = dirlock.Acquire(r.DataDir); err != nil {
		return err
	}
	if listenErr != nil {
		return errors.Join(listenErr, r.lock.Release())
	}
	if r.spool, err = openSpool(r.DataDir, r.MaxBytes); err != nil {
		return errors.Join(fmt.Errorf("events in %s: %w", r.DataDir, err), r.lock.Release())
	}
	r.listener = listener
	return nil
}

// Backlog returns the age of the oldest event that awaits delivery, and when the relay last dropped events.
// Each is zero if there is none. Open must have succeeded.
func (r *Relay) Backlog() (age time.Duration, rejectedAt time.Time) {
	if _, _, since := r.spool.backlog(); !since.IsZero() {
		age = max(time.Since(since), 0)
	}
	if at := r.counters.rejectedAt.Load(); at != nil {
		rejectedAt = *at
	}
	return age, rejectedAt
}

// Addr returns the address that the relay listens on.
func (r *Relay) Addr() string { return r.listener.Addr().String() }

// CurrentReplicas returns the URLs of the seeds, and of the replicas that the relay has learned from the cluster.
func (r *Relay) CurrentReplicas() []string {
	var urls []string
	for _, u := range r.replicas.list.Load().urls {
		urls = append(urls, u.String())
	}
	return slices.Compact(urls)
}

// handler returns the relay's HTTP handler. The relay's own endpoints are below /relay/, a path that the
// coordinator does not use.
func (r *Relay) handler() http.Handler {
	proxy := &httputil.ReverseProxy{
		Rewrite: func(p *httputil.ProxyRequest) {
			p.Out.URL.RawQuery = p.In.URL.RawQuery // Keep parameters that net/url cannot parse.
			// A replica on the same machine must not mistake a relayed request for that of a local client.
			p.Out.Header.Add("Via", "1.1 kvctrld-relay")
		},
		Transport:     r.replicas,
		FlushInterval: -1, // Flush immediately, because a response may be a stream.
		ErrorLog:      r.Logger.StandardLogger(&hclog.StandardLoggerOptions{ForceLevel: hclog.Debug}),
		ErrorHandler:  r.handleProxyError,
	}
	if r.WrapProxy != nil {
		proxy.Transport = r.WrapProxy(proxy.Transport)
	}
	metrics := r.metricsHandler()
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		switch {
		case slices.Contains(req.Header.Values(headerRelay), r.replicas.id):
			writeJSON(w, http.StatusLoopDetected,
				errorResponse{Detail: "the relay is its own coordinator", Code: "no_coordinator"})
		case rest.IsCrossOriginWrite(req) || rest.IsWriteFromUntrustedPage(req, nil),
			rest.IsFromPlainPage(req) && !rest.IsTrustedHost(req.Context(), req.Host, nil):
			// Block CSRF and DNS rebinding: a web page could otherwise use the MP server's API key.
			writeJSON(w, http.StatusForbidden,
				errorResponse{Detail: "the relay does not accept requests from web pages", Code: "forbidden"})
		case req.URL.Path == "/events" && req.Method == http.MethodPost:
			r.handleEvents(w, req)
		case req.URL.Path == "/relay/healthz":
			r.handleHealthz(w)
		case req.URL.Path == "/relay/metrics":
			metrics.ServeHTTP(w, req)
		default:
			proxy.ServeHTTP(w, req)
		}
	})
}
