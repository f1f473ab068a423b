package client

import (
	"cmp"
	"context"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/p2p"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// A port that stops responding is reported after at most healthInterval plus failureThreshold times the sum of
// probeTimeout and probeRetryInterval, which is 44 s. In a large fleet, see also maxQuietChecksPerTick.
const (
	// probeTick is how often the Prober looks for probes that are due.
	probeTick = time.Second
	// probeTimeout limits one health check.
	probeTimeout = 5 * time.Second

	// firstProbeDelay lets a new server open its port. LMCache registers before it listens.
	firstProbeDelay = 2 * time.Second
	// healthInterval is the time between two health checks of a server whose port responds.
	healthInterval = 20 * time.Second
	// probeRetryInterval is the delay before repeating a failed health check, until failureThreshold is reached.
	probeRetryInterval = 3 * time.Second
	// failureThreshold is the number of consecutive failed health checks after which a port counts as unreachable.
	failureThreshold = 3
	// recheckInterval replaces the usual interval while a server is unreachable or unhealthy, rejects the API key, has
	// no engine or has a closed P2P port.
	recheckInterval = 10 * time.Second
	// maxHealthInterval limits the pacing of a slow server's health checks. They cost it little, and must notice when
	// it fails or recovers.
	maxHealthInterval = 40 * time.Second
	// statusProbeInterval is the usual time between two status requests to one server.
	statusProbeInterval = time.Minute

	// maxProbesInFlight limits the concurrent health checks and status requests.
	maxProbesInFlight = 128
	// maxHealthChecksPerTick limits the health checks that start in one probeTick.
	maxHealthChecksPerTick = 1000
	// maxQuietChecksPerTick replaces maxHealthChecksPerTick for repeated checks while no result has changed for
	// healthInterval. Ports tend to fail together, so the first change speeds up the checks of all others.
	maxQuietChecksPerTick = 20
	// maxStatusRequestsPerTick is low because each status lists all P2P peers of the server. Requesting the status of
	// all servers at a fixed interval would be quadratic in the fleet.
	maxStatusRequestsPerTick = 4
)

// ProbeResult is what a Prober knows about the HTTP port of one MP server. The zero value means that nothing is known.
type ProbeResult struct {
	// PortError says why the port is unreachable, and is otherwise empty.
	PortError string
	// BehindProxy is true if PortError is the response of a proxy, such as a service mesh's sidecar.
	BehindProxy bool
	// Unhealthy holds the reason if the server reports itself as unhealthy, and is otherwise empty.
	Unhealthy string
	// WasReachable is true if the port has responded since the server last registered.
	WasReachable bool

	// Version is the server's version of LMCache, or empty if it is not known.
	Version string

	// The remaining fields come from the server's GET /status.

	// KeyRejected is true if the server rejects this replica's API key.
	KeyRejected bool
	// NoEngines is true if the server reports that no engine is connected to it.
	NoEngines bool
	// EngineDriven is true if an engine uses the transfer mode engine_driven, which reports no token IDs.
	EngineDriven bool
	// LMCacheDriven is true if an engine uses the transfer mode lmcache_driven, which reports token IDs.
	LMCacheDriven bool
	// HasL1Keys is true if the server reports that its L1 is not empty.
	HasL1Keys bool
	// HashAlgorithm is the algorithm with which the server hashes chunks, or empty if it is not known.
	HashAlgorithm string
	// EvictsFromL2 is true if an L2 adapter has its own eviction policy.
	EvictsFromL2 bool
}

// Prober checks the HTTP ports of the registered MP servers in the background, so that a closed port or a wrong
// setting is known before a command fails. It sends only GET requests, and none to a server that Client would refuse.
// It also connects to the P2P ports of each registration, until they have accepted a connection.
//
// Concurrency: all methods may be called from any goroutine. Serve must be called only once.
type Prober struct {
	// listServers returns the currently registered servers.
	listServers func() []directory.Server
	// client sends the probes.
	client *Client
	// engines receives the engines that are attached to each server, and the state of its P2P ports.
	engines *attached.Table
	// greet is p2p.Greet, except in tests.
	greet func(ctx context.Context, address string) (p2p.PortState, p2p.Transport)

	// mu guards the following fields and the state of each target.
	mu      sync.Mutex
	targets map[string]*probeTarget // by server ID
	updates uint64                  // number of calls to updateTargets
	// lastChange is when a health check last changed a target's number of failures.
	lastChange time.Time
}

// probeTarget is the probe state of one registration. Prober.mu guards all fields but server, which does not change.
type probeTarget struct {
	// server is the registration that is probed.
	server directory.Server
	// health and status are what the two kinds of probes have found so far.
	health, status ProbeResult
	failures       int    // consecutive failed health checks
	listedIn       uint64 // the last of Prober.updates in which the server was registered
	checked        bool   // true once a health check has ended
	// version is requested with each status until isVersionFinal is true.
	version        string
	isVersionFinal bool
	// inFlight is true while a probe of this server is running. No second probe starts meanwhile.
	inFlight bool

	// nextHealthCheck and nextStatusRequest are the earliest times of the next probe of each kind.
	nextHealthCheck, nextStatusRequest time.Time
	healthPacer, statusPacer           Pacer
}

// NewProber returns a Prober for the servers that listServers returns. It sends apiKey as a bearer token, unless
// apiKey is empty. If transport is nil, each probe opens a new connection. Probing starts when Serve is called.
func NewProber(listServers func() []directory.Server, apiKey string, transport http.RoundTripper) *Prober {
	client := NewForMonitoring(apiKey)
	if transport != nil {
		client = New(apiKey, transport)
	}
	return &Prober{
		listServers: listServers,
		client:      client,
		engines:     new(attached.Table),
		greet:       p2p.Greet,
		targets:     map[string]*probeTarget{},
	}
}

// NewProber returns a Prober with the client's API key. It has its own connections, but shares its status requests
// with the client.
func (c *Client) NewProber(listServers func() []directory.Server) *Prober {
	p := NewProber(listServers, c.apiKey, nil)
	p.client.statuses = c.statuses
	return p
}

// IsHealthy reports whether a server responds to GET /healthcheck. Only status 200 counts, because a sidecar proxy
// responds with an error status in place of a dead server.
func IsHealthy(ctx context.Context, c *Client, server directory.Server) bool {
	resp, err := c.roundTrip(ctx, server, http.MethodGet, "/healthcheck", nil, nil)
	return err == nil && resp.status == http.StatusOK
}

// TrackEngines makes the Prober record each server's engines in a directory's table. Call it before Serve.
func (p *Prober) TrackEngines(table *attached.Table) { p.engines = table }

// Result returns the latest probe result of a server.
func (p *Prober) Result(serverID string) ProbeResult {
	p.mu.Lock()
	defer p.mu.Unlock()
	if target := p.targets[serverID]; target != nil {
		return target.result()
	}
	return ProbeResult{}
}

// Serve probes the servers until ctx ends.
func (p *Prober) Serve(ctx context.Context) error {
	var probes panics.Group
	ctx = probes.Attach(ctx)
	defer probes.Stop()
	probes.SetLimit(maxProbesInFlight)
	start := func(targets []*probeTarget, probe func(context.Context, *probeTarget)) {
		for _, target := range targets {
			probes.Go(func() { probe(ctx, target) })
		}
	}
	ticker := time.NewTicker(probeTick)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
		p.updateTargets(p.listServers())
		checks := p.claimDue(maxHealthChecksPerTick, (*probeTarget).firstCheckTime)
		limit := min(p.repeatedCheckLimit(), maxHealthChecksPerTick-len(checks))
		start(append(checks, p.claimDue(limit, (*probeTarget).healthCheckTime)...), p.checkHealth)
		start(p.claimDue(maxStatusRequestsPerTick, (*probeTarget).statusRequestTime), p.requestStatus)
	}
}

// updateTargets replaces the set of probed servers with servers, leaving out those that Client refuses to contact. A
// new registration starts with a fresh result after firstProbeDelay, but keeps the port failures of the previous
// registration if the address is the same.
func (p *Prober) updateTargets(servers []directory.Server) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.updates++
	for i := range servers {
		server := &servers[i]
		if server.Unverified() || loopback.IsRemote(server.Annotations().From, server.IP) {
			continue
		}
		previous := p.targets[server.ID]
		if previous != nil && previous.server.RegistrationID == server.RegistrationID {
			previous.listedIn = p.updates
			continue
		}
		target := &probeTarget{server: *server, listedIn: p.updates, nextHealthCheck: time.Now().Add(firstProbeDelay)}
		// A server registers again when its first engine starts. An unreachable port stays reported until it responds.
		if previous != nil && previous.server.Address() == server.Address() {
			target.failures = previous.failures
			target.health = previous.health
			target.health.WasReachable = false
		}
		p.engines.Track(server.ID)
		p.targets[server.ID] = target
	}
	for id, target := range p.targets {
		if target.listedIn != p.updates {
			delete(p.targets, id)
			p.engines.Forget(id)
		}
	}
}

// result combines the findings of both probes. Those of the health check are more recent.
func (t *probeTarget) result() ProbeResult {
	result := t.status
	result.WasReachable = t.health.WasReachable
	result.Version = t.version
	result.Unhealthy = cmp.Or(t.health.Unhealthy, result.Unhealthy)
	if t.health.PortError != "" {
		result.PortError = t.health.PortError
		result.BehindProxy = t.health.BehindProxy
	}
	return result
}

// repeatedCheckLimit returns how many health checks of servers that were checked before may start in this tick.
func (p *Prober) repeatedCheckLimit() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	if time.Since(p.lastChange) < healthInterval {
		return maxHealthChecksPerTick
	}
	return maxQuietChecksPerTick
}

// firstCheckTime is healthCheckTime for a server that has not been checked yet.
func (t *probeTarget) firstCheckTime() (at time.Time, wanted bool) {
	return t.nextHealthCheck, !t.checked
}

// healthCheckTime returns when the server's next health check is due. wanted is always true.
func (t *probeTarget) healthCheckTime() (at time.Time, wanted bool) { return t.nextHealthCheck, true }

// statusRequestTime returns when the server's next status request is due. wanted is true only if the server's latest
// health check succeeded.
func (t *probeTarget) statusRequestTime() (at time.Time, wanted bool) {
	return t.nextStatusRequest, t.health.WasReachable && t.failures == 0
}

// claimDue returns up to limit targets whose probe is due, the most overdue first, and marks them as in flight.
func (p *Prober) claimDue(limit int, dueTime func(*probeTarget) (time.Time, bool)) []*probeTarget {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	var due []*probeTarget
	for _, target := range p.targets {
		if at, wanted := dueTime(target); wanted && !target.inFlight && !at.After(now) {
			due = append(due, target)
		}
	}
	slices.SortFunc(due, func(a, b *probeTarget) int {
		timeA, _ := dueTime(a)
		timeB, _ := dueTime(b)
		return timeA.Compare(timeB)
	})
	due = due[:min(len(due), limit)]
	for _, target := range due {
		target.inFlight = true
	}
	return due
}

// checkHealth requests GET /healthcheck, which needs no API key, and schedules the next check. A failure is reported
// once it has occurred failureThreshold times in a row.
func (p *Prober) checkHealth(ctx context.Context, target *probeTarget) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	began := time.Now()
	resp, err := p.client.roundTrip(ctx, target.server, http.MethodGet, "/healthcheck", nil, nil)
	took := time.Since(began)
	result := parseHealthCheck(resp)
	if err != nil {
		result = portFailure(ctx, err)
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	target.inFlight = false
	target.checked = true
	interval := healthInterval
	failuresBefore := target.failures
	switch {
	case result == ProbeResult{}:
		target.failures = 0
		target.health = ProbeResult{WasReachable: true}
	case target.failures+1 < failureThreshold:
		target.failures++
		interval = probeRetryInterval
	default:
		target.failures = failureThreshold
		result.WasReachable = target.health.WasReachable
		target.health = result
		p.engines.Set(target.server.ID, nil, 0) // The status is no longer refreshed.
		interval = recheckInterval
	}
	if interval != probeRetryInterval {
		interval = max(interval, min(target.healthPacer.Pause(took, err), maxHealthInterval))
	}
	if target.failures != failuresBefore {
		p.lastChange = time.Now()
	}
	target.nextHealthCheck = time.Now().Add(interval)
}

// requestStatus requests GET /status, records the parsed response, and schedules the next request. If no response
// arrives, the previous findings stay, but the server's engines become unknown.
func (p *Prober) requestStatus(ctx context.Context, target *probeTarget) {
	activity := p.engines.Activity(target.server.ID)
	// A server opens its P2P ports before its HTTP port, and closes them after it. A refused connection that is
	// followed by a status is therefore no sign of a start, a shutdown or a crash.
	ports := p.checkP2PPorts(ctx, target.server)
	sample := p.client.sampleStatus(ctx, target.server)
	var result ProbeResult
	var engines []attached.Engine
	if sample.Err == nil {
		result, engines = parseProbeStatus(sample.Value)
		ports.Transport = cmp.Or(ports.Transport, sample.Value.transport())
	}
	if sample.Err == nil && sample.Value.invalid == nil {
		p.requestVersion(ctx, target)
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	target.inFlight = false
	if sample.Err == nil {
		target.status = result
	}
	if p.targets[target.server.ID] == target { // The server has not registered again meanwhile.
		p.engines.Set(target.server.ID, engines, activity)
		if sample.Err == nil && result.PortError == "" {
			p.engines.SetPorts(target.server.ID, ports)
		}
	}
	interval := statusProbeInterval
	refused := ports.Lookup == p2p.PortRefused || ports.Transfer == p2p.PortRefused
	if s := &target.status; s.KeyRejected || s.NoEngines || s.PortError != "" || s.Unhealthy != "" || refused {
		interval = recheckInterval
	}
	interval = max(interval, target.statusPacer.Pause(sample.Received.Sub(sample.Requested), sample.Err))
	target.nextStatusRequest = time.Now().Add(interval)
}

// requestVersion asks a server for its version, unless this registration has answered already.
func (p *Prober) requestVersion(ctx context.Context, target *probeTarget) {
	if target.isVersionFinal { // Only the probe in flight writes it.
		return
	}
	version, isFinal := p.client.version(ctx, target.server)
	p.mu.Lock()
	defer p.mu.Unlock()
	target.version = version
	target.isVersionFinal = isFinal
}

// checkP2PPorts connects to those P2P ports of a server that are not known to be open. It leaves out a transfer port on
// another host than the registered one, which may be in a network that the replicas must not use.
func (p *Prober) checkP2PPorts(ctx context.Context, server directory.Server) p2p.Ports {
	ports := p.engines.Ports(server.ID)
	if !server.HasP2P() {
		return ports
	}
	if ports.Lookup != p2p.PortOpen {
		var transport p2p.Transport
		ports.Lookup, transport = p.greet(ctx, server.LookupAddress())
		ports.Transport = cmp.Or(transport, ports.Transport)
	}
	host, _, _ := net.SplitHostPort(server.P2PURL)
	if ports.Transfer != p2p.PortOpen && host == strings.Trim(server.IP, "[]") {
		ports.Transfer, _ = p.greet(ctx, server.P2PURL)
	}
	return ports
}
