package agent

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// maxServers limits the servers whose disks one agent scans.
	maxServers = 64
	// silenceTimeout is the time without a heartbeat after which the agent forgets a server.
	silenceTimeout = 5 * time.Minute
	// startDelay gives a server that has just registered the time to open its HTTP port and declare its adapters.
	startDelay = 2 * time.Second
	// statusInterval is how often the agent looks for adapters that were added to a running server, or removed.
	statusInterval = 5 * time.Minute
)

// statusRetry spaces the attempts to read the status of a server, which may still be starting.
var statusRetry = backoff.Exponential{Initial: time.Second, Max: 10 * time.Second}

// registration is the part of POST /instances and GET /instances that the agent needs.
type registration struct {
	ID       string `json:"instance_id"`
	IP       string `json:"ip"`
	HTTPPort int64  `json:"http_port"`
}

func (r registration) address() string {
	return net.JoinHostPort(strings.Trim(r.IP, "[]"), strconv.FormatInt(r.HTTPPort, 10))
}

// server is one registration of an MP server. A restart replaces it.
type server struct {
	id          string
	credentials http.Header
	stop        context.CancelFunc
	silence     *time.Timer

	// Agent.mu guards the remaining fields.
	address string  // "" until it is known
	failure failure // of reading the server's status
}

// registered starts over with a server that has registered.
func (a *Agent) registered(r registration, credentials http.Header) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, s := range a.servers {
		if s.id == r.ID || s.address == r.address() { // By default, each process of a server has a new ID.
			a.removeLocked(s)
		}
	}
	a.addLocked(r, credentials)
}

// markSeen records a heartbeat. It is all that an agent sees of a server that registered before the agent started.
// status is 0 if no replica has responded.
func (a *Agent) markSeen(id string, credentials http.Header, status int) {
	accepted := status/100 == 2
	refused := status == http.StatusUnauthorized || status == http.StatusForbidden
	a.mu.Lock()
	defer a.mu.Unlock()
	if s := a.servers[id]; s != nil && !refused {
		s.silence.Reset(silenceTimeout)
	} else if accepted {
		a.addLocked(registration{ID: id}, credentials)
	}
}

// forget ends the scans of a server.
func (a *Agent) forget(id string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if s := a.servers[id]; s != nil {
		a.removeLocked(s)
	}
}

func (a *Agent) addLocked(r registration, credentials http.Header) {
	if a.scanCtx.Err() != nil || r.ID == "" {
		return
	}
	if len(a.servers) >= maxServers {
		a.logger.Debug("too many MP servers for one agent; not scanning the disks of this one", "server", r.ID)
		return
	}
	if len(credentials) == 0 && a.opts.Relay.Key != "" {
		credentials = http.Header{"Authorization": {"Bearer " + a.opts.Relay.Key}}
	}
	ctx, stop := context.WithCancel(a.scanCtx)
	s := &server{id: r.ID, credentials: credentials, stop: stop}
	s.silence = time.AfterFunc(silenceTimeout, func() { a.forget(r.ID) })
	if r.IP != "" {
		s.address = r.address()
	}
	a.servers[r.ID] = s
	a.scans.Go(func() { a.watchServer(ctx, s, r) })
	a.scans.Go(func() { a.sendReports(ctx, s) })
}

func (a *Agent) removeLocked(s *server) {
	s.stop()
	s.silence.Stop()
	delete(a.servers, s.id)
}

// watchServer keeps one goroutine running for each disk of a server, until ctx ends. r may lack the address.
func (a *Agent) watchServer(ctx context.Context, s *server, r registration) {
	if r.IP != "" && !backoff.Sleep(ctx, startDelay) {
		return
	}
	cluster := a.newClusterClient(s.credentials)
	var current map[string][]string // the directories being scanned, by adapter; nil until the server has responded
	stopDisks := func() {}
	defer func() { stopDisks() }()
	for failures := 0; ; {
		located, paths, err := a.discover(ctx, s, r, cluster)
		if ctx.Err() != nil {
			return
		}
		delay := statusInterval
		isFirstDiscovery := current == nil
		switch {
		case err != nil && isFirstDiscovery: // After a later failure, the scans of the known disks just continue.
			failures++
			delay = statusRetry.Delay(failures)
			a.recordFailure(&s.failure, err, "cannot find the MP server's disks", "server", s.id)
		case err == nil && (isFirstDiscovery || !maps.EqualFunc(current, paths, slices.Equal)):
			a.mu.Lock()
			s.address = located.address()
			s.failure = failure{}
			a.mu.Unlock()
			r = located
			current = paths
			stopDisks()
			stopDisks = a.startDisks(ctx, s, r, paths)
		}
		if !backoff.Sleep(ctx, delay) {
			return
		}
	}
}

// discover returns a server's registration with its address, and the directories of its adapters.
func (a *Agent) discover(
	ctx context.Context, s *server, r registration, cluster *clusterClient,
) (registration, map[string][]string, error) {
	if r.IP == "" {
		body, err := cluster.sendPatiently(ctx, diskscan.Call{Method: http.MethodGet, Path: "/instances"})
		var fleet struct{ Instances []registration }
		if err == nil {
			err = json.Unmarshal(body, &fleet)
		}
		if err != nil {
			return r, nil, fmt.Errorf("list the MP servers: %w", err)
		}
		i := slices.IndexFunc(fleet.Instances, func(listed registration) bool { return listed.ID == r.ID })
		if i < 0 {
			return r, nil, errNotRegistered
		}
		r = fleet.Instances[i]
	}
	base := "http://" + r.address()
	body, err := send(ctx, a.toServers, base, s.credentials, diskscan.Call{Method: http.MethodGet, Path: "/status"})
	var paths map[string][]string
	if err == nil {
		paths, err = decodeDiskPaths(body)
	}
	if err != nil {
		return r, nil, fmt.Errorf("GET %s/status: %w", base, err)
	}
	return r, paths, nil
}

// decodeDiskPaths returns the scannable directories in a server's status, by adapter.
func decodeDiskPaths(body []byte) (map[string][]string, error) {
	var status struct {
		Storage struct {
			Adapters []map[string]any `json:"l2_adapters"`
		} `json:"storage_manager"`
	}
	if err := json.Unmarshal(body, &status); err != nil {
		return nil, fmt.Errorf("unexpected response: %w", err)
	}
	paths := map[string][]string{}
	for _, fields := range status.Storage.Adapters {
		class, _ := fields["type"].(string)
		path, _ := fields[l2type.BasePath].(string)
		if adapter, _ := l2type.OfStatus(class); adapter.Scannable && path != "" {
			paths[adapter.Name] = append(paths[adapter.Name], filepath.Clean(path))
		}
	}
	return paths, nil
}

// startDisks starts scanning the directories of a server, and returns a function that stops the scans.
func (a *Agent) startDisks(ctx context.Context, s *server, r registration, paths map[string][]string) func() {
	ctx, stop := context.WithCancel(ctx)
	a.logger.Info("found the MP server", "server", r.ID, "address", r.address(),
		"disks", strings.Join(slices.Concat(slices.Collect(maps.Values(paths))...), ","))
	for adapter, dirs := range paths {
		if len(dirs) > 1 {
			a.logger.Warn("the index cannot tell adapters of one type apart, so their directories are not scanned",
				"server", r.ID, "adapter", adapter, "directories", strings.Join(dirs, ","))
			continue
		}
		d := &disk{
			address: r.address(), adapter: adapter, basePath: dirs[0],
			server: r, credentials: s.credentials, done: make(chan struct{}),
		}
		a.scans.Go(func() { a.watchDisk(ctx, d) })
	}
	return stop
}
