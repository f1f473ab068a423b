package relay

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/internal/netutil/tlsreload"
)

// replicaSet is an HTTP client for the coordinator's replicas. Requests try the replicas in round-robin order,
// starting with the preferred replica.
type replicaSet struct {
	id        string // identifies this relay in headerRelay
	seeds     []*url.URL
	list      atomic.Pointer[replicaList]
	keys      *keyring
	transport http.RoundTripper

	inFlight sync.WaitGroup // goroutines of startAttempt and verify
}

// headerRelay lists the relays that a request has passed, so that each can detect a loop.
const headerRelay = "X-Kvctrl-Relay"

// replicaList is one version of the list of replicas. Its URLs never change.
type replicaList struct {
	urls       []*url.URL
	preferred  atomic.Int32 // index in urls of the replica to try first, normally the last one that responded
	home       int32        // index of the replica to which the relay returns after a failover
	hasMembers bool         // false if there are only seeds, which may be load balancers
}

func newReplicaSet(seeds []*url.URL, key string, tlsConfig func() *tls.Config) *replicaSet {
	s := &replicaSet{id: strconv.FormatUint(rand.Uint64(), 16), seeds: seeds, keys: newKeyring(key)}
	s.transport = tlsreload.NewTransport(&http.Transport{
		Proxy:               nil, // Ignore HTTP_PROXY: the replicas are on the local network.
		DialContext:         (&net.Dialer{Timeout: 2 * time.Second}).DialContext,
		TLSHandshakeTimeout: 2 * time.Second,
		DisableCompression:  true,            // Proxy responses unchanged.
		IdleConnTimeout:     5 * time.Second, // Close idle connections before the coordinator does.
		MaxIdleConnsPerHost: 16,
	}, tlsConfig)
	s.setLearned(nil)
	return s
}

// setLearned makes the list consist of the seeds and the URLs of the given members. A random member is preferred, which
// spreads the relays of a fleet across the cluster.
func (s *replicaSet) setLearned(members map[string]string) {
	list := &replicaList{}
	add := func(u *url.URL) {
		if !slices.ContainsFunc(list.urls, func(listed *url.URL) bool { return *listed == *u }) {
			list.urls = append(list.urls, u)
		}
	}
	for _, text := range slices.Sorted(maps.Values(members)) {
		if u, err := url.Parse(text); err == nil && u.Host != "" {
			add(u)
		}
	}
	learned := len(list.urls)
	for _, seed := range s.seeds {
		add(seed)
	}
	if len(list.urls) == 1 { // The URL may be a load balancer, so a second connection may reach another replica.
		list.urls = append(list.urls, list.urls[0])
	}
	list.home = rand.Int32N(int32(cmp.Or(learned, len(list.urls))))
	list.hasMembers = learned > 0
	list.preferred.Store(list.home)
	s.list.Store(list)
}

// indexAfter returns the index of the replica n positions after first, in round-robin order.
func (l *replicaList) indexAfter(first, n int32) int32 { return (first + n) % int32(len(l.urls)) }

// send sends req to the replica at base. It changes the URL and the headers of req.
func (s *replicaSet) send(base *url.URL, req *http.Request) (*http.Response, error) {
	target := *req.URL
	target.Scheme = base.Scheme
	target.Host = base.Host
	target.User = nil
	target.Path = base.Path + req.URL.Path
	target.RawPath = base.EscapedPath() + req.URL.EscapedPath()
	req.URL = &target
	req.Host = ""
	req.Header.Add(headerRelay, s.id)
	resp, err := s.transport.RoundTrip(req)
	switch {
	case errors.As(err, new(tls.RecordHeaderError)):
		return nil, fmt.Errorf("%w: %s does not use TLS, so its URL must begin with http://", errWrongURL, base.Host)
	case err != nil:
		return nil, err
	case resp.StatusCode == http.StatusLoopDetected:
		resp.Body.Close()
		return nil, fmt.Errorf("%w: %s leads back to this process instead of a replica", errWrongURL, base.Host)
	case resp.StatusCode == http.StatusBadRequest && bytes.Contains(peekBody(resp), []byte("to an HTTPS server")):
		resp.Body.Close()
		return nil, fmt.Errorf("%w: %s uses TLS, so its URL must begin with https://", errWrongURL, base.Host)
	}
	return resp, nil
}

// errWrongURL means that a request has not reached a replica, and that a retry with the same URL will not either.
var errWrongURL = errors.New("wrong --coordinator")

// peekBody returns the start of a response's body, which remains readable.
func peekBody(resp *http.Response) []byte {
	start, _ := io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes))
	resp.Body = struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(start), resp.Body), resp.Body}
	return start
}

// close waits for all attempts to end and closes idle connections. The contexts of the attempts must already be
// canceled.
func (s *replicaSet) close() {
	s.inFlight.Wait()
	s.closeIdleConnections()
}

func (s *replicaSet) closeIdleConnections() {
	(&http.Client{Transport: s.transport}).CloseIdleConnections()
}
