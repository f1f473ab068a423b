package e2e

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

// fakeReplica replaces a replica behind the load balancer: a REST server with configurable responses, and
// worker ports that send its name.
type fakeReplica struct {
	t         testing.TB
	name      string
	host      string
	ports     BalancerPorts
	notReady  atomic.Bool
	frozen    atomic.Bool // accepts connections and never responds
	dropping  atomic.Bool // closes the connection instead of responding
	listeners []net.Listener
	starting  atomic.Bool // returns 503 except for health checks, like a replica that has just started
	tls       *tls.Config
	serving   sync.WaitGroup
	ended     context.Context // canceled by stop
	end       context.CancelFunc

	mu       sync.Mutex
	requests map[string]int // requests by path
}

// startFakeReplica listens on all ports of one replica.
func startFakeReplica(t testing.TB, o BalancerOptions, number int) *fakeReplica {
	t.Helper()
	s := &fakeReplica{t: t, name: fmt.Sprintf("kv-%d", number+1), host: o.Replicas[number], ports: o.Ports, tls: o.tls,
		requests: map[string]int{}}
	s.start()
	t.Cleanup(s.stop)
	return s
}

func (s *fakeReplica) start() {
	s.t.Helper()
	s.ended, s.end = context.WithCancel(context.Background())
	rest := s.listen(s.ports.REST)
	if s.tls != nil {
		rest = tls.NewListener(rest, s.tls)
	}
	server := &http.Server{Handler: s, ReadHeaderTimeout: 5 * time.Second, ErrorLog: log.New(io.Discard, "", 0)}
	s.serving.Go(func() {
		if err := server.Serve(rest); !errors.Is(err, http.ErrServerClosed) && s.ended.Err() == nil {
			s.t.Errorf("fake replica %s: %v", s.name, err)
		}
	})
	context.AfterFunc(s.ended, func() { server.Close() })
	for _, port := range s.ports.Worker() {
		l := s.listen(port)
		s.serving.Go(func() { s.greet(l) })
	}
}

func (s *fakeReplica) listen(port int) net.Listener {
	s.t.Helper()
	l, err := net.Listen("tcp", net.JoinHostPort(s.host, strconv.Itoa(port)))
	if err != nil {
		s.t.Fatal(err)
	}
	s.listeners = append(s.listeners, l)
	return l
}

// greet sends the fake replica's name on every connection and keeps it open until stop.
func (s *fakeReplica) greet(l net.Listener) {
	for {
		conn, err := l.Accept()
		if err != nil {
			return
		}
		s.serving.Go(func() {
			defer conn.Close()
			stop := context.AfterFunc(s.ended, func() { conn.Close() })
			defer stop()
			fmt.Fprintln(conn, s.name)
			_, _ = io.Copy(io.Discard, conn) // until either side ends
		})
	}
}

// stop closes everything, like the end of a process.
func (s *fakeReplica) stop() {
	s.end()
	for _, l := range s.listeners {
		l.Close()
	}
	s.serving.Wait()
	s.listeners = nil
}

func (s *fakeReplica) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if s.frozen.Load() {
		select {
		case <-r.Context().Done():
		case <-s.ended.Done():
		}
		return
	}
	check := r.URL.Path == "/readyz" || r.URL.Path == "/healthz"
	s.mu.Lock()
	s.requests[r.URL.Path]++
	s.mu.Unlock()
	switch {
	case r.URL.Path == "/readyz" && s.notReady.Load():
		w.WriteHeader(http.StatusServiceUnavailable)
	case !check && s.starting.Load():
		w.WriteHeader(http.StatusServiceUnavailable)
	case !check && s.dropping.Load():
		s.reset(w)
		return
	case !check:
		if _, err := io.Copy(io.Discard, r.Body); err != nil {
			return
		}
	}
	fmt.Fprint(w, s.name)
}

// reset closes a connection as the kernel does for a process that is killed before it has
// read everything.
func (s *fakeReplica) reset(w http.ResponseWriter) {
	conn, _, err := http.NewResponseController(w).Hijack()
	if err != nil {
		s.t.Errorf("fake replica %s: %v", s.name, err)
		return
	}
	if err := conn.(*net.TCPConn).SetLinger(0); err != nil {
		s.t.Errorf("fake replica %s: %v", s.name, err)
	}
	conn.Close()
}

func (s *fakeReplica) count(path string) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.requests[path]
}

// startBalancer starts three fake replicas and a load balancer that has found all of them.
func startBalancer(t *testing.T) (*Balancer, []*fakeReplica) {
	t.Helper()
	return startBalancerWith(t, BalancerNetwork(t))
}

func startBalancerWith(t testing.TB, o BalancerOptions) (*Balancer, []*fakeReplica) {
	t.Helper()
	HAProxy(t)
	var replicas []*fakeReplica
	for i := range o.Replicas {
		replicas = append(replicas, startFakeReplica(t, o, i))
	}
	lb := StartBalancer(t, o)
	for _, r := range replicas {
		lb.AwaitState("replicas", r.name, "UP")
		lb.AwaitState("alive", r.name, "UP")
	}
	return lb, replicas
}

// workerAt opens a connection to a worker port from one of the fleet's addresses and
// returns the name of the replica that it reached. Like ZeroMQ, it retries, because HAProxy
// closes a new connection if a health check marks its replica as down at that moment.
func (lb *Balancer) workerAt(t *testing.T, from string, port int) (net.Conn, string) {
	t.Helper()
	conn, who, err := lb.dialWorker(from, port)
	if err != nil {
		conn, who, err = lb.dialWorker(from, port)
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn, who
}

func (lb *Balancer) dialWorker(from string, port int) (net.Conn, string, error) {
	d := net.Dialer{Timeout: exitTimeout, LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}}
	conn, err := d.Dial("tcp", lb.Addr(port))
	if err != nil {
		return nil, "", err
	}
	who := make([]byte, len("kv-1\n"))
	if err := conn.SetReadDeadline(time.Now().Add(exitTimeout)); err != nil {
		return nil, "", errors.Join(err, conn.Close())
	}
	if _, err := io.ReadFull(conn, who); err != nil {
		return nil, "", errors.Join(fmt.Errorf("worker at %s on port %d: %w", from, port, err), conn.Close())
	}
	return conn, strings.TrimSpace(string(who)), nil
}

// held returns an error unless a connection is still open and silent.
func held(conn net.Conn) error {
	if err := conn.SetReadDeadline(time.Now().Add(20 * time.Millisecond)); err != nil {
		return err
	}
	_, err := conn.Read(make([]byte, 1))
	var timeout net.Error
	if errors.As(err, &timeout) && timeout.Timeout() {
		return nil
	}
	return fmt.Errorf("a connection that should be held: %v", err)
}

// awaitClosed waits until the other side has closed a connection.
func awaitClosed(conn net.Conn) error {
	if err := conn.SetReadDeadline(time.Now().Add(exitTimeout)); err != nil {
		return err
	}
	n, err := conn.Read(make([]byte, 1))
	var timeout net.Error
	switch {
	case n > 0:
		return errors.New("something arrived on a connection that should be closed")
	case errors.As(err, &timeout) && timeout.Timeout():
		return fmt.Errorf("the connection is still open after %s", exitTimeout)
	}
	return nil
}

// fleetAddress returns the address of a worker's host. The addresses are adjacent, as in a
// real rack.
func (lb *Balancer) fleetAddress(i int) string {
	return lb.Host[:strings.LastIndex(lb.Host, ".")+1] + strconv.Itoa(20+i)
}

type balancerResponse struct {
	status int
	header http.Header
	body   string
}

func (lb *Balancer) request(t *testing.T, method, path string) balancerResponse {
	t.Helper()
	var body io.Reader
	if method == http.MethodPost {
		body = strings.NewReader(`{"tokens": [1, 2, 3]}`)
	}
	req, err := http.NewRequestWithContext(t.Context(), method, lb.URL(path), body)
	if err != nil {
		t.Fatal(err)
	}
	resp, err := lb.client.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return balancerResponse{resp.StatusCode, resp.Header, string(b)}
}

// TestBalancer_Config checks that haproxy accepts the file with every setting, without even a warning. Only
// FRONT_RESOLVE=yes and a name server make it look names up while it runs:
// otherwise, a name that is unknown at the start is an error.
func TestBalancer_Config(t *testing.T) {
	t.Parallel()
	ca := testcert.New(t, "replicas")
	own := pemOf(t, ca)
	// A machine without a network gets warnings about its name servers, which the test ignores.
	offline := regexp.MustCompile(`(?mi)^\[WARNING\].*(nameserver|resolvers).*(can't connect|unreachable).*$`)
	const (
		unknown = "kv-1.invalid"
		atStart = "could not resolve address 'kv-1.invalid'"
		wrong   = "FRONT_RESOLVE has to be yes or no"
	)
	for _, tt := range []struct {
		env   []string
		first string // the first replica's host, if it is not the default
		want  string // a part of HAProxy's error, or "" if it must accept the file
	}{
		{},
		{env: []string{"FRONT_USER=root", "FRONT_SOCKET=" + t.TempDir() + "/balancer.sock"}},
		{env: []string{"FRONT_RESOLVE=yes"}},
		{env: []string{"FRONT_COORDINATOR_PORT=9300", "FRONT_RESOLVE=yes"}},
		{
			env: []string{"FRONT_COORDINATOR_PORT=9300", "FRONT_TLS_CA=" + ca.File, "FRONT_TLS_CERT=" + own,
				"FRONT_TLS_CLIENT_CA=" + ca.File},
		},
		{env: []string{"FRONT_TLS_CA=" + ca.File}},
		{env: []string{"FRONT_TLS_CERT=" + own}},
		{env: []string{"FRONT_TLS_CA=" + ca.File, "FRONT_TLS_CERT=" + own, "FRONT_TLS_CLIENT_CA=" + ca.File}},

		{first: unknown, want: atStart},
		{env: []string{"FRONT_RESOLVE="}, first: unknown, want: atStart},
		{env: []string{"FRONT_RESOLVE=no"}, first: unknown, want: atStart},
		{env: []string{"FRONT_RESOLVE=", "FRONT_NAMESERVER="}, first: unknown, want: atStart},
		{env: []string{"FRONT_RESOLVE=yes"}, first: unknown},
		{env: []string{"FRONT_RESOLVE=yes", "FRONT_NAMESERVER="}, first: unknown},
		{env: []string{"FRONT_NAMESERVER=127.0.0.1:5353"}, first: unknown},
		{env: []string{"FRONT_RESOLVE=false"}, first: unknown, want: wrong},
	} {
		lb := &Balancer{BalancerOptions: BalancerNetwork(t)}
		lb.Env = tt.env
		lb.Replicas[0] = cmp.Or(tt.first, lb.Replicas[0])
		cmd := exec.Command(HAProxy(t), "-c", "-f", BalancerConfig(t))
		cmd.Env = lb.environment()
		out, err := cmd.CombinedOutput()
		said := offline.ReplaceAllString(string(out), "")
		isAccepted := err == nil
		wantAccepted := tt.want == ""
		hasNeedlessWarning := tt.first == "" && strings.Contains(said, "WARNING")
		if isAccepted != wantAccepted || !strings.Contains(said, tt.want) || hasNeedlessWarning {
			t.Errorf("%q with %s: %v, want %q\n%s", tt.env, lb.Replicas[0], err, tt.want, out)
		}
	}
}

// TestBalancer_OneWorkerOneReplica checks that all connections from a worker's host go to one
// replica, and that adjacent hosts are spread over all three.
func TestBalancer_OneWorkerOneReplica(t *testing.T) {
	t.Parallel()
	lb, _ := startBalancer(t)
	const hosts = 90
	workers := map[string]int{}
	for i := range hosts {
		from := lb.fleetAddress(i)
		var first string
		for _, port := range lb.Ports.Worker() {
			conn, who := lb.workerAt(t, from, port)
			conn.Close()
			if first == "" {
				first = who
			}
			if who != first {
				t.Errorf("worker at %s: port %d reaches %s, an earlier one %s", from, port, who, first)
			}
		}
		workers[first]++
	}
	t.Logf("%d hosts with neighbouring addresses: %v", hosts, workers)
	for _, name := range []string{"kv-1", "kv-2", "kv-3"} {
		if workers[name] < hosts/9 {
			t.Errorf("%s has %d of %d hosts: badly spread: %v", name, workers[name], hosts, workers)
		}
	}
}

// TestBalancer_FrozenReplicaLosesItsWorkers checks that a frozen replica's connections are
// closed and those of the others are not, and that only its workers get another replica.
func TestBalancer_FrozenReplicaLosesItsWorkers(t *testing.T) {
	t.Parallel()
	o := BalancerNetwork(t)
	o.Strict = true
	lb, replicas := startBalancerWith(t, o)
	frozen := replicas[1]
	conns, at := map[string]net.Conn{}, map[string]string{}
	for i := range 40 {
		from := lb.fleetAddress(i)
		conns[from], at[from] = lb.workerAt(t, from, lb.Ports.Pull)
	}
	frozen.frozen.Store(true)
	// No check has noticed yet. If the frozen replica receives a lookup, it is sent again
	// to another one in time.
	lb.awaitAlive(t, http.StatusOK)
	for range len(replicas) {
		if a := lb.request(t, http.MethodPost, "/lookup"); a.status != http.StatusOK || a.body == frozen.name {
			t.Errorf("lookup while %s freezes: %d from %q", frozen.name, a.status, a.body)
		}
	}
	moved := 0
	for from, conn := range conns {
		if at[from] != frozen.name {
			continue
		}
		moved++
		if err := awaitClosed(conn); err != nil {
			t.Fatalf("worker at %s on the frozen replica: %v", from, err)
		}
	}
	if moved == 0 {
		t.Fatal("no worker was on the frozen replica")
	}
	lb.AwaitState("workers", frozen.name, "DOWN")
	for from, conn := range conns {
		_, who := lb.workerAt(t, from, lb.Ports.Pull)
		if at[from] == frozen.name {
			if who == frozen.name {
				t.Errorf("worker at %s reaches the frozen replica", from)
			}
			continue
		}
		if err := held(conn); err != nil {
			t.Errorf("worker at %s on %s: %v", from, at[from], err)
		}
		if who != at[from] {
			t.Errorf("worker at %s reached %s and now reaches %s, although its replica is well", from, at[from], who)
		}
	}
	for range 6 {
		if a := lb.request(t, http.MethodPost, "/lookup"); a.status != http.StatusOK || a.body == frozen.name {
			t.Errorf("lookup: %d from %q", a.status, a.body)
		}
	}
	frozen.frozen.Store(false)
	lb.AwaitState("workers", frozen.name, "UP")
}

// TestBalancer_ReplicaThatIsNotReady checks that such a replica keeps its workers and gets no
// new ones: an election is no reason to close connections.
func TestBalancer_ReplicaThatIsNotReady(t *testing.T) {
	t.Parallel()
	lb, replicas := startBalancer(t)
	from := lb.fleetAddress(0)
	conn, at := lb.workerAt(t, from, lb.Ports.Reply)
	for _, r := range replicas {
		r.notReady.Store(r.name == at)
	}
	lb.AwaitState("workers", at, "NOLB")
	lb.AwaitState("replicas", at, "NOLB")
	if err := held(conn); err != nil {
		t.Error(err)
	}
	if _, who := lb.workerAt(t, from, lb.Ports.Reply); who == at {
		t.Errorf("a new connection reaches %s, which is not ready", who)
	}
	for range 6 {
		if a := lb.request(t, http.MethodPost, "/lookup"); a.status != http.StatusOK || a.body == at {
			t.Errorf("lookup while %s is not ready: %d from %q", at, a.status, a.body)
		}
	}

	lb.withNoReplicaReady(t, replicas)
	if err := held(conn); err != nil {
		t.Error(err)
	}

	// If a replica dies meanwhile, the remaining ones answer.
	dead := replicas[2]
	dead.stop()
	lb.AwaitState("alive", dead.name, "DOWN")
	for range 6 {
		if a := lb.request(t, http.MethodPost, "/lookup"); a.status != http.StatusOK || a.body == dead.name {
			t.Errorf("lookup with one dead and nobody ready: %d from %q", a.status, a.body)
		}
	}
}

// withNoReplicaReady checks that if no replica is ready, all live ones answer, and a worker still has
// a single one.
func (lb *Balancer) withNoReplicaReady(t *testing.T, replicas []*fakeReplica) {
	t.Helper()
	for _, r := range replicas {
		r.notReady.Store(true)
	}
	for _, r := range replicas {
		lb.AwaitState("workers", r.name, "NOLB")
		lb.AwaitState("replicas", r.name, "NOLB")
	}
	answered := map[string]bool{}
	for range 9 {
		a := lb.request(t, http.MethodPost, "/lookup")
		if a.status != http.StatusOK {
			t.Fatalf("lookup while nobody is ready: %d %s", a.status, a.body)
		}
		answered[a.body] = true
	}
	if len(answered) != len(replicas) {
		t.Errorf("lookups while nobody is ready are answered by %v, want all three", answered)
	}
	reached := map[string]bool{}
	for _, port := range lb.Ports.Worker() {
		_, who := lb.workerAt(t, lb.fleetAddress(0), port)
		reached[who] = true
	}
	if len(reached) != 1 {
		t.Errorf("while nobody is ready, a worker's connections reach %v", reached)
	}
}

// TestBalancer_DeadReplica checks that other replicas take over its workers and clients
// immediately, before any health check has noticed.
func TestBalancer_DeadReplica(t *testing.T) {
	t.Parallel()
	lb, replicas := startBalancer(t)
	from := lb.fleetAddress(3)
	conn, at := lb.workerAt(t, from, lb.Ports.Heartbeat)
	var dead *fakeReplica
	for _, r := range replicas {
		if r.name == at {
			dead = r
		}
	}
	dead.stop()
	if err := awaitClosed(conn); err != nil {
		t.Error(err)
	}
	if _, who := lb.workerAt(t, from, lb.Ports.Heartbeat); who == at {
		t.Errorf("reached %s, which is dead", who)
	}
	for range 9 {
		if a := lb.request(t, http.MethodPost, "/pin"); a.status != http.StatusOK || a.body == at {
			t.Errorf("command after the death of %s: %d from %q", at, a.status, a.body)
		}
	}
	lb.AwaitState("replicas", at, "DOWN")
	dead.start()
	lb.AwaitState("replicas", at, "UP")
	lb.AwaitState("workers", at, "UP")
	if _, who := lb.workerAt(t, from, lb.Ports.Heartbeat); who != at {
		t.Errorf("reached %s, want %s, which is back", who, at)
	}
}

// TestBalancer_RepeatsReadsOnly checks that the load balancer retries reads on another replica, and never retries
// commands. One replica fails in a way that its health checks do not show: it is starting, or it resets connections.
func TestBalancer_RepeatsReadsOnly(t *testing.T) {
	t.Parallel()
	lb, replicas := startBalancer(t)
	breaking := replicas[0]
	for _, failing := range []struct {
		as      *atomic.Bool
		command int // the status of a command that reaches the failing replica
	}{{&breaking.starting, http.StatusServiceUnavailable}, {&breaking.dropping, http.StatusBadGateway}} {
		failing.as.Store(true)
		for _, read := range []struct{ method, path string }{
			{"POST", "/lookup"}, {"POST", "/query"}, {"POST", "/query_instance"}, {"POST", "/query_worker_info"},
			{"POST", "/check_finish"}, {"POST", "/diagnose"}, {"GET", "/instances"}, {"GET", "/events/Pin1"},
		} {
			before := breaking.count(read.path)
			for range replicas { // one of three goes to the replica that fails
				if a := lb.request(t, read.method, read.path); a.status != http.StatusOK || a.body == breaking.name {
					t.Errorf("%s %s: %d %s", read.method, read.path, a.status, a.body)
				}
			}
			if breaking.count(read.path) == before {
				t.Errorf("%s %s never reached the replica that fails: nothing was tested", read.method, read.path)
			}
		}
		sent := func() int {
			return replicas[0].count("/move") + replicas[1].count("/move") + replicas[2].count("/move")
		}
		before, lost := sent(), 0
		for range replicas {
			a := lb.request(t, http.MethodPost, "/move")
			if a.status == failing.command {
				lost++
			} else if a.status != http.StatusOK {
				t.Errorf("move: %d %s", a.status, a.body)
			}
			if a.status == http.StatusBadGateway {
				wantDetail(t, a, "replica_lost")
			}
		}
		if n := sent() - before; lost != 1 || n != len(replicas) {
			t.Errorf("%d commands, of which %d were lost, were sent %d times: want 1 lost, and each sent once",
				len(replicas), lost, n)
		}
		failing.as.Store(false)
	}

	// Reads must also be retried if they are large, or are not the first request on their connection.
	keeping := &http.Transport{}
	defer keeping.CloseIdleConnections()
	lb.client = &http.Client{Timeout: requestTimeout, Transport: keeping}
	for _, size := range []int{100, 5000, 50_000} {
		before := breaking.count("/lookup")
		for i := range 30 {
			// The replica works at first, so that HAProxy has open connections to it when it fails.
			breaking.dropping.Store(i%10 >= 4)
			resp, err := lb.client.Post(lb.URL("/lookup"), "application/json",
				strings.NewReader(strings.Repeat("x", size)))
			if err != nil {
				t.Fatalf("lookup %d of %d bytes: %v", i, size, err)
			}
			if _, err := io.Copy(io.Discard, resp.Body); err != nil || resp.StatusCode != http.StatusOK {
				t.Errorf("lookup %d of %d bytes: %d, %v", i, size, resp.StatusCode, err)
			}
			resp.Body.Close()
		}
		if breaking.count("/lookup") == before {
			t.Errorf("no lookup of %d bytes reached the replica that breaks: nothing was tested", size)
		}
	}
}

// TestBalancer_NoReplica checks that the answer is JSON with an explanation and a time for the
// next attempt.
func TestBalancer_NoReplica(t *testing.T) {
	t.Parallel()
	wantNoReplica(t, StartBalancer(t, BalancerNetwork(t)))
}

func wantNoReplica(t *testing.T, lb *Balancer) {
	t.Helper()
	defer lb.awaitAlive(t, http.StatusServiceUnavailable)
	Eventually(t, readyTimeout, "the load balancer knows that there is no replica", func() error {
		if a := lb.request(t, http.MethodPost, "/lookup"); a.status != http.StatusServiceUnavailable {
			return fmt.Errorf("%d %s", a.status, a.body)
		}
		return nil
	})
	a := lb.request(t, http.MethodPost, "/lookup")
	wantDetail(t, a, "no_replica")
	if a.header.Get("Retry-After") == "" {
		t.Error("no Retry-After")
	}
}

// awaitAlive waits until the health check of the load balancer's container gets a status.
func (lb *Balancer) awaitAlive(t *testing.T, want int) {
	t.Helper()
	Eventually(t, readyTimeout, fmt.Sprintf("the load balancer's own health is %d", want), func() error {
		resp, err := lb.client.Get("http://" + lb.Addr(lb.Ports.Stats) + "/alive")
		if err != nil {
			return err
		}
		resp.Body.Close()
		if resp.StatusCode != want {
			return fmt.Errorf("it is %d", resp.StatusCode)
		}
		return nil
	})
}

// wantDetail checks detail, which LMCache's clients read, and code, which ours do.
func wantDetail(t *testing.T, a balancerResponse, code string) {
	t.Helper()
	var words struct{ Detail, Code string }
	err := json.Unmarshal([]byte(a.body), &words)
	if err != nil || words.Code != code || words.Detail == "" || a.header.Get("Content-Type") != "application/json" {
		t.Errorf("answer %d %q of type %q: want JSON with detail and code %q (%v)", a.status, a.body,
			a.header.Get("Content-Type"), code, err)
	}
}

// TestBalancer_Maintenance follows the instructions in docs/reference/load-balancing.md for a replica that is
// cut off from the others or will be rebooted. One replica has a name that only this host knows,
// from /etc/hosts: HAProxy's own resolver would ask name servers only, and take the replica out
// after half a minute, so it must not be in use.
func TestBalancer_Maintenance(t *testing.T) {
	t.Parallel()
	o := BalancerNetwork(t)
	socket := filepath.Join(t.TempDir(), "balancer.sock")
	o.Replicas[0] = "localhost"
	o.Env = []string{"FRONT_SOCKET=" + socket}
	lb, replicas := startBalancerWith(t, o)
	from := lb.fleetAddress(0)
	conn, at := lb.workerAt(t, from, lb.Ports.Pull)

	say := func(words string) string {
		t.Helper()
		c, err := net.Dial("unix", socket)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		fmt.Fprintln(c, words)
		out, err := io.ReadAll(c)
		if err != nil {
			t.Fatalf("%s: %v", words, err)
		}
		return strings.TrimSpace(string(out))
	}
	command := func(words string) {
		t.Helper()
		if out := say(words); out != "" {
			t.Fatalf("%s: %q", words, out)
		}
	}
	out := say("show servers state replicas; show resolvers")
	if !strings.Contains(out, " localhost ") || strings.Contains(out, "section names") {
		t.Errorf("want localhost among the servers, and no names that are looked up at run time: %s", out)
	}
	command("set server replicas/" + at + " state drain")
	lb.AwaitState("workers", at, "DRAIN")
	if err := held(conn); err != nil {
		t.Errorf("drain: %v", err)
	}
	if _, who := lb.workerAt(t, from, lb.Ports.Pull); who == at {
		t.Errorf("a new connection reaches %s, which is drained", who)
	}
	command("set server replicas/" + at + " state maint")
	lb.AwaitState("workers", at, "MAINT")
	if err := awaitClosed(conn); err != nil {
		t.Errorf("maintenance: %v", err)
	}
	for range len(replicas) {
		if a := lb.request(t, http.MethodPost, "/lookup"); a.status != http.StatusOK || a.body == at {
			t.Errorf("lookup during the maintenance of %s: %d from %q", at, a.status, a.body)
		}
	}
	command("set server replicas/" + at + " state ready")
	lb.AwaitState("workers", at, "UP")
	if _, who := lb.workerAt(t, from, lb.Ports.Pull); who != at {
		t.Errorf("reached %s, want %s, which is back", who, at)
	}
}

// TestBalancer_Reload checks that the old process ends soon after a reload. It makes no more
// checks, so its workers would stay on a replica that freezes.
func TestBalancer_Reload(t *testing.T) {
	t.Parallel()
	o := BalancerNetwork(t)
	o.Master = true
	lb, replicas := startBalancerWith(t, o)
	from := lb.fleetAddress(0)
	conn, at := lb.workerAt(t, from, lb.Ports.Pull)

	// A master that has just started its first process may miss the signal.
	Eventually(t, readyTimeout, "the master reloads", func() error {
		if strings.Contains(lb.Log(), "Reloading HAProxy") {
			return nil
		}
		return errors.Join(errors.New("not yet"), lb.proc.signal(syscall.SIGUSR2))
	})
	if err := awaitClosed(conn); err != nil {
		t.Errorf("a worker that was connected before the reload: %v", err)
	}
	if _, who := lb.workerAt(t, from, lb.Ports.Pull); who != at {
		t.Errorf("after the reload, the worker reaches %s instead of %s", who, at)
	}
	for range replicas {
		if a := lb.request(t, http.MethodPost, "/lookup"); a.status != http.StatusOK {
			t.Errorf("lookup after the reload: %d %s", a.status, a.body)
		}
	}
}
