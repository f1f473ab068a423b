package e2e

import (
	"crypto/tls"
	"encoding/csv"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
)

// BalancerOptions configure a Balancer.
type BalancerOptions struct {
	Host     string    // the address that it listens on
	Replicas [3]string // the addresses of the replicas
	Ports    BalancerPorts
	Env      []string // additional environment variables, NAME=value
	// Master runs HAProxy in master-worker mode, as its systemd service does. SIGUSR2 then reloads it.
	Master bool
	// Strict keeps the production timeouts of the health checks. By default, they are relaxed, so that a replica that
	// a busy machine stalls for a few seconds stays in use.
	Strict bool

	tls *tls.Config // for the REST port of fake replicas
}

// BalancerPorts are the ports of the load balancer and of every replica.
type BalancerPorts struct {
	REST, Pull, OldPull, Reply, Heartbeat int
	Stats                                 int // used by the load balancer only
	peer                                  int // used by the replicas only
}

// Worker returns the ports that LMCache's workers connect to.
func (p BalancerPorts) Worker() []int { return []int{p.Pull, p.OldPull, p.Reply, p.Heartbeat} }

// Balancer is the load balancer of the replicas: a running HAProxy with deploy/haproxy.cfg.
//
// Only URL, Addr and State are safe for concurrent use.
type Balancer struct {
	BalancerOptions

	t       testing.TB
	logPath string
	client  *http.Client
	proc    *process
}

// replica returns the address and ports at which the load balancer expects replica i.
func (o BalancerOptions) replica(i int) (host string, ports Ports) {
	p := o.Ports
	return o.Replicas[i], Ports{REST: p.REST, Pull: p.Pull, Reply: p.Reply, Heartbeat: p.Heartbeat, Peer: p.peer}
}

// HAProxy returns the path of the program. If it is missing, the test is skipped with a
// message, or fails if CI is set in the environment.
func HAProxy(t testing.TB) string {
	t.Helper()
	path, err := exec.LookPath("haproxy")
	if errors.Is(err, exec.ErrNotFound) {
		path, err = exec.LookPath("/usr/sbin/haproxy") // not in every user's PATH
	}
	if err != nil && os.Getenv("CI") != "" {
		t.Fatalf("haproxy is not installed, see scripts/need-haproxy.sh: %v", err)
	}
	if err != nil {
		t.Skipf("NOT TESTED: haproxy is not installed (Debian: apt-get install haproxy): %v", err)
	}
	return path
}

// BalancerConfig returns the path of deploy/haproxy.cfg.
func BalancerConfig(t testing.TB) string {
	t.Helper()
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	return filepath.Join(root, "deploy", "haproxy.cfg")
}

// relaxedConfig returns the path of a copy of one of HAProxy's files, with health check timeouts
// that allow for a busy machine.
func relaxedConfig(t testing.TB, name string) string {
	t.Helper()
	b, err := os.ReadFile(filepath.Join(filepath.Dir(BalancerConfig(t)), name))
	if err != nil {
		t.Fatal(err)
	}
	text := string(b)
	for strict, relaxed := range map[string]string{
		"timeout connect 1s": "timeout connect 3s",
		"timeout check   1s": "timeout check 10s",
		" inter 500ms ":      " inter 3s fastinter 500ms downinter 500ms ", // inter also limits a check's connect time
	} {
		if !strings.Contains(text, strict) {
			t.Fatalf("bug: no %q in %s", strict, name)
		}
		text = strings.Replace(text, strict, relaxed, 1)
	}
	path := filepath.Join(t.TempDir(), "haproxy.cfg")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// BalancerNetwork chooses addresses in 127.0.0.0/8 for a load balancer and three replicas, and ports
// that are free on all of them.
func BalancerNetwork(t testing.TB) BalancerOptions {
	t.Helper()
	prefix := fmt.Sprintf("127.%d.%d.", 1+rand.IntN(200), rand.IntN(250))
	base := FreePorts(t, 7)
	return BalancerOptions{
		Host: prefix + "10", Replicas: [3]string{prefix + "1", prefix + "2", prefix + "3"},
		Ports: BalancerPorts{REST: base, Pull: base + 1, OldPull: base + 2, Reply: base + 3, Heartbeat: base + 4,
			Stats: base + 5, peer: base + 6},
	}
}

// StartBalancer starts haproxy and returns when its ports are open. The test's cleanup kills
// it, and prints its log if the test failed.
func StartBalancer(t testing.TB, o BalancerOptions) *Balancer {
	t.Helper()
	lb := &Balancer{BalancerOptions: o, t: t, logPath: filepath.Join(t.TempDir(), "haproxy.log"),
		client: &http.Client{Timeout: exitTimeout, Transport: &http.Transport{DisableKeepAlives: true}}}
	config := BalancerConfig(t)
	if !o.Strict {
		config = relaxedConfig(t, "haproxy.cfg")
	}
	args := []string{"-db", "-f", config} // -db keeps it in the foreground
	if o.Master {
		args = append([]string{"-W"}, args...)
	}
	p, err := launch(HAProxy(t), args, lb.environment(), lb.logPath, "")
	if err != nil {
		t.Fatal(err)
	}
	lb.proc = p
	t.Cleanup(func() {
		if err := p.killGroup(); err != nil {
			t.Error(err)
		}
		<-p.done
		if t.Failed() {
			t.Logf("log of the load balancer:\n%s", tail(lb.Log(), 16<<10))
		}
	})
	lb.awaitStart()
	return lb
}

// awaitStart waits until HAProxy serves its statistics. It fails the test at once if the process exits.
func (lb *Balancer) awaitStart() {
	lb.t.Helper()
	Eventually(lb.t, readyTimeout, "haproxy serves its statistics", func() error {
		if lb.proc.exited() {
			lb.t.Fatalf("haproxy exited: %v", lb.proc.err)
		}
		_, err := lb.State("replicas", "kv-1")
		return err
	})
}

func (lb *Balancer) environment() []string {
	env := cleanEnv()
	for name, value := range map[string]string{
		"FRONT_HOST":           lb.Host,
		"FRONT_REPLICA_1":      lb.Replicas[0],
		"FRONT_REPLICA_2":      lb.Replicas[1],
		"FRONT_REPLICA_3":      lb.Replicas[2],
		"FRONT_REST_PORT":      strconv.Itoa(lb.Ports.REST),
		"FRONT_PULL_PORT":      strconv.Itoa(lb.Ports.Pull),
		"FRONT_OLD_PULL_PORT":  strconv.Itoa(lb.Ports.OldPull),
		"FRONT_REPLY_PORT":     strconv.Itoa(lb.Ports.Reply),
		"FRONT_HEARTBEAT_PORT": strconv.Itoa(lb.Ports.Heartbeat),
		"FRONT_STATS":          lb.Addr(lb.Ports.Stats),
	} {
		env = append(env, name+"="+value)
	}
	return append(env, lb.Env...)
}

// Addr returns a port of the load balancer as host:port.
func (lb *Balancer) Addr(port int) string { return net.JoinHostPort(lb.Host, strconv.Itoa(port)) }

// URL returns the load balancer's REST address for a path.
func (lb *Balancer) URL(path string) string { return "http://" + lb.Addr(lb.Ports.REST) + path }

// Log returns what haproxy has written.
func (lb *Balancer) Log() string {
	b, err := os.ReadFile(lb.logPath)
	if err != nil {
		return "no log: " + err.Error()
	}
	return string(b)
}

// State returns the state of a server as in haproxy's statistics: UP, DOWN or NOLB (keeps
// its connections, gets no new ones), possibly with a suffix.
func (lb *Balancer) State(backend, server string) (string, error) {
	const statusColumn = 17
	return lb.statistic(backend, server, statusColumn)
}

// statistic returns a field of haproxy's statistics.
func (lb *Balancer) statistic(proxy, server string, column int) (string, error) {
	resp, err := lb.client.Get("http://" + lb.Addr(lb.Ports.Stats) + "/;csv")
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	rows, err := csv.NewReader(resp.Body).ReadAll()
	if err != nil {
		return "", fmt.Errorf("statistics of the load balancer: %w", err)
	}
	const proxyColumn, serverColumn = 0, 1
	for _, row := range rows {
		if len(row) > column && row[proxyColumn] == proxy && row[serverColumn] == server {
			return row[column], nil
		}
	}
	return "", fmt.Errorf("no %s/%s in the statistics of the load balancer", proxy, server)
}

// AwaitState waits until a server has a state.
func (lb *Balancer) AwaitState(backend, server, want string) {
	lb.t.Helper()
	Eventually(lb.t, readyTimeout, backend+"/"+server+" is "+want, func() error {
		got, err := lb.State(backend, server)
		if err == nil && got != want && !strings.HasPrefix(got, want+" ") {
			err = fmt.Errorf("the state is %q", got)
		}
		return err
	})
}
