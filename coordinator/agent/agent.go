package agent

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator/agent/relay"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/internal/netutil/listenerr"
	"github.com/kvctrl/kvctrl/internal/netutil/tlsreload"
)

// DefaultScanInterval is the default interval between the scans of a disk.
const DefaultScanInterval = time.Hour

// scanShutdownGrace is how long a stopping agent waits for its scans, so that they can give up their turn.
const scanShutdownGrace = 500 * time.Millisecond

// Options configure an Agent.
type Options struct {
	Relay relay.Options
	// ScanInterval is the interval between the scans of a disk.
	ScanInterval time.Duration
	// MetricsAddr is the address of a listener that serves only /metrics and /healthz, or "" for none.
	MetricsAddr string
}

// Agent is the agent of one node. Create it with New, and then call Open and Serve.
type Agent struct {
	opts   Options
	logger hclog.Logger
	relay  *relay.Relay
	// toReplicas carries the requests of scans, and toServers those for GET /status.
	toReplicas, toServers http.RoundTripper
	openDirectory         func(path string) (diskscan.Directory, error)
	metricsListener       net.Listener

	// scanCtx ends when the agent begins to stop. scans counts the goroutines of servers and disks.
	scanCtx   context.Context
	stopScans context.CancelFunc
	scans     sync.WaitGroup

	completedScans, failedScans atomic.Uint64

	mu      sync.Mutex
	servers map[string]*server // by instance ID
	// disks has the disks whose goroutine is running. That of a stuck scan outlives its server.
	disks map[diskKey]*disk
}

// New validates the options and returns an agent that is not listening yet.
func New(o Options) (*Agent, error) {
	a := &Agent{
		opts: o, logger: cmp.Or(o.Relay.Logger, hclog.NewNullLogger()), openDirectory: diskscan.Open,
		servers: map[string]*server{}, disks: map[diskKey]*disk{},
	}
	a.scanCtx, a.stopScans = context.WithCancel(context.Background())
	tlsConfig := o.Relay.ReloadTLS
	if tlsConfig == nil {
		tlsConfig = func() *tls.Config { return o.Relay.TLS }
	}
	dialer := &net.Dialer{Timeout: 2 * time.Second}
	a.toReplicas = tlsreload.NewTransport(&http.Transport{
		DialContext: dialer.DialContext, TLSHandshakeTimeout: 5 * time.Second, IdleConnTimeout: 5 * time.Second,
	}, tlsConfig)
	a.toServers = &http.Transport{DialContext: dialer.DialContext, DisableKeepAlives: true}

	o.Relay.WrapProxy = func(next http.RoundTripper) http.RoundTripper { return observer{agent: a, next: next} }
	var err error
	a.relay, err = relay.New(o.Relay)
	if o.ScanInterval < time.Second {
		err = errors.Join(err, fmt.Errorf("scan interval of %s: want at least 1s", o.ScanInterval))
	}
	if o.MetricsAddr != "" && !listenerr.IsAddress(o.MetricsAddr) {
		err = errors.Join(err, fmt.Errorf("metrics address %q: want host:port", o.MetricsAddr))
	}
	if err != nil {
		return nil, err
	}
	return a, nil
}

// Open starts listening, and locks and loads the data directory. After an error, nothing is left open.
func (a *Agent) Open() (err error) {
	if a.opts.MetricsAddr != "" {
		if a.metricsListener, err = net.Listen("tcp", a.opts.MetricsAddr); err != nil {
			return listenerr.Explain(err, "stop the process that uses the port, or change --metrics-listen")
		}
	}
	if err = a.relay.Open(); err != nil && a.metricsListener != nil {
		_ = a.metricsListener.Close()
	}
	return err
}

// Addr returns the address on which the agent serves MP servers.
func (a *Agent) Addr() string { return a.relay.Addr() }

// Serve runs the agent until ctx is canceled, and returns the error of relay.Relay.Serve.
func (a *Agent) Serve(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if a.metricsListener != nil {
		metrics := &http.Server{
			Handler: a.metricsHandler(), ReadHeaderTimeout: 10 * time.Second, WriteTimeout: 30 * time.Second,
			IdleTimeout: 2 * time.Minute,
			ErrorLog:    a.logger.StandardLogger(&hclog.StandardLoggerOptions{ForceLevel: hclog.Debug}),
		}
		wg.Go(func() { _ = metrics.Serve(a.metricsListener) })
		defer metrics.Close()
	}
	wg.Go(func() {
		<-ctx.Done()
		a.endScans()
	})
	return a.relay.Serve(ctx)
}

// endScans cancels all scans, and waits briefly for them.
func (a *Agent) endScans() {
	a.mu.Lock()
	a.stopScans() // With the lock held, so that no server is added from now on.
	a.mu.Unlock()
	ended := make(chan struct{})
	go func() { // After a stuck scan, this goroutine ends with the process.
		a.scans.Wait()
		close(ended)
	}()
	select {
	case <-ended:
	case <-time.After(scanShutdownGrace):
	}
}
