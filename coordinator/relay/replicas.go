package relay

import (
	"crypto/tls"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/internal/netutil/tlsreload"
)

// replicaSet is an HTTP client for the coordinator's replicas. Requests try the replicas in round-robin order,
// starting with the preferred replica.
type replicaSet struct {
	urls      []*url.URL
	preferred atomic.Int32 // index in urls of the replica to try first, normally the last one that responded
	keys      *keyring
	transport http.RoundTripper

	inFlight sync.WaitGroup // goroutines of startAttempt and verify
}

// newReplicaSet returns a replicaSet that prefers a random replica, which spreads the relays of a fleet across the
// cluster.
func newReplicaSet(urls []*url.URL, key string, tlsConfig func() *tls.Config) *replicaSet {
	if len(urls) == 1 { // The URL may be a load balancer, so a second connection may reach another replica.
		urls = append(urls, urls[0])
	}
	s := &replicaSet{urls: urls, keys: newKeyring(key), transport: tlsreload.NewTransport(&http.Transport{
		Proxy:               nil, // Ignore HTTP_PROXY: the replicas are on the local network.
		DialContext:         (&net.Dialer{Timeout: 2 * time.Second}).DialContext,
		TLSHandshakeTimeout: 2 * time.Second,
		DisableCompression:  true,            // Proxy responses unchanged.
		IdleConnTimeout:     5 * time.Second, // Close idle connections before the coordinator does.
		MaxIdleConnsPerHost: 16,
	}, tlsConfig)}
	s.preferred.Store(rand.Int32N(int32(len(urls))))
	return s
}

// indexAfter returns the index of the replica n positions after first, in round-robin order.
func (s *replicaSet) indexAfter(first, n int32) int32 { return (first + n) % int32(len(s.urls)) }

// send sends req to the replica at base. It rewrites req.URL.
func (s *replicaSet) send(base *url.URL, req *http.Request) (*http.Response, error) {
	target := *req.URL
	target.Scheme = base.Scheme
	target.Host = base.Host
	target.User = nil
	target.Path = base.Path + req.URL.Path
	target.RawPath = base.EscapedPath() + req.URL.EscapedPath()
	req.URL = &target
	req.Host = ""
	return s.transport.RoundTrip(req)
}

// close waits for all attempts to end and closes idle connections. The contexts of the attempts must already be
// canceled.
func (s *replicaSet) close() {
	s.inFlight.Wait()
	(&http.Client{Transport: s.transport}).CloseIdleConnections()
}
