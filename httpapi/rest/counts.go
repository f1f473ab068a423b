package rest

import (
	"maps"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
)

// Counts are the metrics about the requests of a REST server. Routes are the patterns
// from its table, or "other" for unknown paths. Unknown HTTP methods are counted as "other",
// too.
type Counts struct {
	requests *prometheus.CounterVec
	Panics   prometheus.Counter
	latency  *routeLatency // a pointer keeps Counts comparable
}

// routeLatency holds one latency histogram for each route.
type routeLatency struct {
	mu      sync.Mutex
	byRoute map[string]*histogram.Histogram
}

var (
	descSeconds = prometheus.NewDesc("kvctrl_http_request_seconds",
		"Time from receiving the request headers to sending the response, by route.", []string{"route"}, nil)
	boundsSeconds = []float64{.00025, .0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60}
)

func newCounts() *Counts {
	return &Counts{
		requests: prometheus.NewCounterVec(prometheus.CounterOpts{Name: "kvctrl_http_requests_total",
			Help: "HTTP requests by route, method and status. Status 499 means that the client disconnected."},
			[]string{"route", "method", "status"}),
		Panics: prometheus.NewCounter(prometheus.CounterOpts{Name: "kvctrl_http_panics_total",
			Help: "HTTP requests that failed because of a bug in kvctrl."}),
		latency: &routeLatency{byRoute: map[string]*histogram.Histogram{}},
	}
}

// Describe and Collect make the counts a prometheus.Collector.
func (m *Counts) Describe(ch chan<- *prometheus.Desc) {
	m.requests.Describe(ch)
	m.Panics.Describe(ch)
	ch <- descSeconds
}

func (m *Counts) Collect(ch chan<- prometheus.Metric) {
	m.requests.Collect(ch)
	m.Panics.Collect(ch)
	m.latency.mu.Lock()
	routes := maps.Clone(m.latency.byRoute)
	m.latency.mu.Unlock()
	for route, seconds := range routes {
		h := seconds.Snapshot()
		ch <- prometheus.MustNewConstHistogram(descSeconds, h.Count, h.Sum, h.Buckets, route)
	}
}

// Seconds returns how long the requests of some routes have taken.
func (m *Counts) Seconds(routes ...string) histogram.Snapshot {
	all := histogram.Snapshot{Buckets: map[float64]uint64{}}
	m.latency.mu.Lock()
	defer m.latency.mu.Unlock()
	for _, route := range routes {
		if m.latency.byRoute[route] == nil {
			continue
		}
		h := m.latency.byRoute[route].Snapshot()
		all.Count, all.Sum = all.Count+h.Count, all.Sum+h.Sum
		for bound, n := range h.Buckets {
			all.Buckets[bound] += n
		}
	}
	return all
}

func (m *Counts) secondsOf(route string) *histogram.Histogram {
	m.latency.mu.Lock()
	defer m.latency.mu.Unlock()
	if m.latency.byRoute[route] == nil {
		m.latency.byRoute[route] = histogram.New(boundsSeconds...)
	}
	return m.latency.byRoute[route]
}

var methods = []string{
	http.MethodGet, http.MethodPost, http.MethodHead, http.MethodPut, http.MethodPatch, http.MethodDelete,
	http.MethodOptions, http.MethodConnect, http.MethodTrace,
}

// Done counts a request. Each route has such a function.
type Done func(method string, status int, took time.Duration)

// OfRoute returns the function that counts a route's requests from clients.
func (m *Counts) OfRoute(name string) Done {
	requests, seconds := m.requests.MustCurryWith(prometheus.Labels{"route": name}), m.secondsOf(name)
	return func(method string, status int, took time.Duration) {
		if !slices.Contains(methods, method) {
			method = "other"
		}
		requests.WithLabelValues(method, strconv.Itoa(status)).Inc()
		seconds.Observe(took.Seconds())
	}
}
