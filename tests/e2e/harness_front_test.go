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

// FrontOptions configure a Front.
type FrontOptions struct {
	Host     string    // the address that it listens on
	Replicas [3]string // the addresses of the replicas
	Ports    FrontPorts
	Env      []string // additional environment variables, NAME=value
	// Master runs HAProxy in master-worker mode, as its systemd service does. SIGUSR2 then reloads it.
	Master bool
	// Strict keeps the production timeouts of the health checks. By default, they are relaxed, so that a replica that
	// a busy machine stalls for a few seconds stays in use.
	Strict bool

	tls *tls.Config // for the REST port of fake replicas
}

// FrontPorts are the ports of the front and of every replica.
type FrontPorts struct {
	REST, Pull, OldPull, Reply, Heartbeat int
	Stats                                 int // used by the front only
	peer                                  int // used by the replicas only
}

// Worker returns the ports that LMCache's workers connect to.
func (p FrontPorts) Worker() []int { return []int{p.Pull, p.OldPull, p.Reply, p.Heartbeat} }

// Front is the proxy in front of the replicas: a running HAProxy with deploy/haproxy.cfg.
//
// Only URL, Addr and State are safe for concurrent use.
type Front struct {
	FrontOptions

	t       testing.TB
	logPath string
	client  *http.Client
	proc    *process
}

// replica returns the address and ports at which the front expects replica i.
func (o FrontOptions) replica(i int) (host string, ports Ports) {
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
		t.Skipf("SKIPPED, THE FRONT IS NOT TESTED: haproxy is not installed (Debian: apt-get install haproxy): %v", err)
	}
	return path
}

// FrontConfig returns the path of deploy/haproxy.cfg.
func FrontConfig(t testing.TB) string {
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
	b, err := os.ReadFile(filepath.Join(filepath.Dir(FrontConfig(t)), name))
	if err != nil {
		t.Fatal(err)
	}
	text := string(b)
	for _, c := range [][2]string{{"timeout connect 1s", "timeout connect 3s"},
		{"timeout check   1s", "timeout check 10s"},
		{" inter 500ms ", " inter 3s fastinter 500ms downinter 500ms "}} { // inter also limits a check's connect time
		if !strings.Contains(text, c[0]) {
			t.Fatalf("bug: no %q in %s", c[0], name)
		}
		text = strings.Replace(text, c[0], c[1], 1)
	}
	path := filepath.Join(t.TempDir(), "haproxy.cfg")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// FrontNetwork chooses addresses in 127.0.0.0/8 for a front and three replicas, and ports
// that are free on all of them.
func FrontNetwork(t testing.TB) FrontOptions {
	t.Helper()
	prefix := fmt.Sprintf("127.%d.%d.", 1+rand.IntN(200), rand.IntN(250))
	base := FreePorts(t, 7)
	return FrontOptions{
		Host: prefix + "10", Replicas: [3]string{prefix + "1", prefix + "2", prefix + "3"},
		Ports: FrontPorts{REST: base, Pull: base + 1, OldPull: base + 2, Reply: base + 3, Heartbeat: base + 4,
			Stats: base + 5, peer: base + 6},
	}
}

// StartFront starts haproxy and returns when its ports are open. The test's cleanup kills
// it, and prints its log if the test failed.
func StartFront(t testing.TB, o FrontOptions) *Front {
	t.Helper()
	f := &Front{FrontOptions: o, t: t, logPath: filepath.Join(t.TempDir(), "haproxy.log"),
		client: &http.Client{Timeout: exitTimeout, Transport: &http.Transport{DisableKeepAlives: true}}}
	args := []string{"-db", "-f", FrontConfig(t)}
	if !o.Strict {
		args[2] = relaxedConfig(t, "haproxy.cfg")
	}
	if o.Master {
		args = append([]string{"-W"}, args...)
	}
	p, err := launch(HAProxy(t), args, f.environment(), f.logPath, "")
	if err != nil {
		t.Fatal(err)
	}
	f.proc = p
	t.Cleanup(func() {
		if err := p.killGroup(); err != nil {
			t.Error(err)
		}
		<-p.done
		if t.Failed() {
			t.Logf("log of the front:\n%s", tail(f.Log(), 16<<10))
		}
	})
	var exited error
	err = Poll(readyTimeout, func() error {
		if p.exited() {
			exited = fmt.Errorf("haproxy exited: %w\n%s", p.err, f.Log())
			return nil
		}
		_, err := f.State("replicas", "kv-1")
		return err
	})
	if err := errors.Join(exited, err); err != nil {
		t.Fatal(err)
	}
	return f
}

func (f *Front) environment() []string {
	env := cleanEnv()
	for name, value := range map[string]string{
		"FRONT_HOST":      f.Host,
		"FRONT_REPLICA_1": f.Replicas[0], "FRONT_REPLICA_2": f.Replicas[1], "FRONT_REPLICA_3": f.Replicas[2],
		"FRONT_REST_PORT": strconv.Itoa(f.Ports.REST), "FRONT_PULL_PORT": strconv.Itoa(f.Ports.Pull),
		"FRONT_OLD_PULL_PORT": strconv.Itoa(f.Ports.OldPull),
		"FRONT_REPLY_PORT":    strconv.Itoa(f.Ports.Reply), "FRONT_HEARTBEAT_PORT": strconv.Itoa(f.Ports.Heartbeat),
		"FRONT_STATS": f.Addr(f.Ports.Stats),
	} {
		env = append(env, name+"="+value)
	}
	return append(env, f.Env...)
}

// Addr returns a port of the front as host:port.
func (f *Front) Addr(port int) string { return net.JoinHostPort(f.Host, strconv.Itoa(port)) }

// URL returns the front's REST address for a path.
func (f *Front) URL(path string) string { return "http://" + f.Addr(f.Ports.REST) + path }

// Log returns what haproxy has written.
func (f *Front) Log() string {
	b, err := os.ReadFile(f.logPath)
	if err != nil {
		return "no log: " + err.Error()
	}
	return string(b)
}

// State returns the state of a server as in haproxy's statistics: UP, DOWN or NOLB (keeps
// its connections, gets no new ones), possibly with a suffix.
func (f *Front) State(backend, server string) (string, error) {
	const statusColumn = 17
	return f.statistic(backend, server, statusColumn)
}

// statistic returns a field of haproxy's statistics.
func (f *Front) statistic(proxy, server string, column int) (string, error) {
	resp, err := f.client.Get("http://" + f.Addr(f.Ports.Stats) + "/;csv")
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	rows, err := csv.NewReader(resp.Body).ReadAll()
	if err != nil {
		return "", fmt.Errorf("statistics of the front: %w", err)
	}
	const proxyColumn, serverColumn = 0, 1
	for _, row := range rows {
		if len(row) > column && row[proxyColumn] == proxy && row[serverColumn] == server {
			return row[column], nil
		}
	}
	return "", fmt.Errorf("no %s/%s in the statistics of the front", proxy, server)
}

// AwaitState waits until a server has a state.
func (f *Front) AwaitState(backend, server, want string) {
	f.t.Helper()
	Eventually(f.t, readyTimeout, backend+"/"+server+" is "+want, func() error {
		got, err := f.State(backend, server)
		if err == nil && got != want && !strings.HasPrefix(got, want+" ") {
			err = fmt.Errorf("the state is %q", got)
		}
		return err
	})
}
