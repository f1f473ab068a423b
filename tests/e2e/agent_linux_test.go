package e2e

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

// agentProcess is a kvctrld agent that is configured only by environment variables, as its systemd unit does.
type agentProcess struct {
	t               testing.TB
	binary          string // default: built from this checkout
	env             []string
	url, metricsURL string
	logPath         string
	proc            *process
}

func newAgentProcess(t testing.TB, replicas string, env ...string) *agentProcess {
	port, home := FreePorts(t, 2), t.TempDir()
	a := &agentProcess{
		t: t, url: "http://" + addr(port), metricsURL: "http://" + addr(port+1), logPath: filepath.Join(home, "log"),
		env: append(slices.Clip(env), "KVCTRL_COORDINATOR="+replicas, "KVCTRL_LISTEN="+addr(port),
			"KVCTRL_METRICS_LISTEN="+addr(port+1), "KVCTRL_DATA_DIR="+filepath.Join(home, "data")),
	}
	t.Cleanup(func() {
		if a.proc != nil && !a.proc.exited() {
			_ = a.proc.killGroup()
			<-a.proc.done
		}
		if t.Failed() {
			t.Log("log of the agent:\n", a.log())
		}
	})
	return a
}

// start runs the agent, optionally through a command that executes its arguments.
func (a *agentProcess) start(wrapper ...string) {
	a.t.Helper()
	command := append(wrapper, cmp.Or(a.binary, Binary(a.t)), "agent")
	var err error
	if a.proc, err = launch(command[0], command[1:], a.env, a.logPath, ""); err != nil {
		a.t.Fatal(err)
	}
	a.awaitMetric("kvctrl_relay_max_bytes ")
}

func (a *agentProcess) stop() {
	a.t.Helper()
	if err := a.proc.signal(syscall.SIGTERM); err != nil {
		a.t.Fatal(err)
	}
	select {
	case <-a.proc.done:
	case <-time.After(formTimeout):
		a.t.Fatal("the agent does not stop")
	}
	if code := a.proc.exitCode(); code != 0 {
		a.t.Fatalf("the agent exited with %d, want 0", code)
	}
}

func (a *agentProcess) log() string {
	text, _ := os.ReadFile(a.logPath)
	return string(text)
}

// hasMetric returns an error unless a line of the agent's metrics starts with prefix.
func (a *agentProcess) hasMetric(prefix string) error {
	body, err := callWithKey(http.MethodGet, a.metricsURL+"/metrics", "", "")
	if err == nil && !strings.Contains(body, "\n"+prefix) {
		err = fmt.Errorf("no such line in:\n%s", body)
	}
	return err
}

func (a *agentProcess) awaitMetric(prefix string) {
	a.t.Helper()
	Eventually(a.t, formTimeout, "the metric "+prefix, func() error { return a.hasMetric(prefix) })
}

// callWithKey sends a request, and returns an error unless the response has status 200.
func callWithKey(method, url, key, body string) (string, error) {
	req, err := http.NewRequest(method, url, strings.NewReader(body))
	if err != nil {
		return "", err
	}
	req.Header = http.Header{"Content-Type": {"application/json"}}
	if key != "" {
		req.Header.Set("Authorization", "Bearer "+key)
	}
	resp, err := (&http.Client{Timeout: requestTimeout}).Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		err = errors.Join(err, fmt.Errorf("%s %s: %d %s", method, url, resp.StatusCode, text))
	}
	return string(text), err
}

// diskServer plays the MP server mp-1, which has an fs_native adapter and an agent as its coordinator.
type diskServer struct {
	t                testing.TB
	coordinator, key string
	port             int
	incarnation, seq int
}

func startDiskServer(t testing.TB, coordinator, key, dir string) *diskServer {
	routes := nativeDiskRoutes(t, dir)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/status" {
			routes.ServeHTTP(w, r)
		} else if key != "" && r.Header.Get("Authorization") != "Bearer "+key {
			w.WriteHeader(http.StatusUnauthorized)
		} else {
			fmt.Fprintf(w, `{"is_healthy":true,"storage_manager":{"l1_manager":{"total_object_count":0},`+
				`"l2_adapters":[{"type":"FSNativeL2Adapter","base_path":%q}]}}`, dir)
		}
	}))
	t.Cleanup(server.Close)
	s := &diskServer{t: t, coordinator: coordinator, key: key, port: server.Listener.Addr().(*net.TCPAddr).Port}
	s.restart()

	var heartbeats sync.WaitGroup
	t.Cleanup(heartbeats.Wait)
	heartbeats.Go(func() {
		for ticks := time.Tick(200 * time.Millisecond); t.Context().Err() == nil; <-ticks {
			_ = s.heartbeat(coordinator) // The agent may be restarting.
		}
	})
	return s
}

func (s *diskServer) heartbeat(coordinator string) error {
	_, err := callWithKey(http.MethodPut, coordinator+"/instances/mp-1/heartbeat", s.key, "")
	return err
}

// restart registers a new process, and declares its adapter.
func (s *diskServer) restart() {
	s.t.Helper()
	Eventually(s.t, formTimeout, "the registration", func() error {
		_, err := callWithKey(http.MethodPost, s.coordinator+"/instances", s.key,
			fmt.Sprintf(`{"instance_id":"mp-1","ip":"127.0.0.1","http_port":%d}`, s.port))
		return err
	})
	s.incarnation, s.seq = s.incarnation+1, 0
	err := s.sendEvent(`"event_type":"config","tier":"l2","backend":"fs_native","entries":[],"capacity_bytes":0,` +
		`"capacity_revision":1`)
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *diskServer) sendEvent(fields string) error {
	s.seq++
	_, err := callWithKey(http.MethodPost, s.coordinator+"/events", s.key, fmt.Sprintf(
		`{"batches":[{"instance_id":"mp-1","incarnation":%d,"seq":%d,"ts":1,%s}]}`, s.incarnation, s.seq, fields))
	return err
}

// The agent has no setting for the server's ID, directory or key.
//
//test:race nightly
func TestAgent_ScansItsServersDisk(t *testing.T) {
	t.Parallel()
	const key = "the-api-key-of-the-mp-servers"
	home, dir := t.TempDir(), t.TempDir()
	keyFile := filepath.Join(home, "key")
	if err := os.WriteFile(keyFile, []byte(key), 0o600); err != nil {
		t.Fatal(err)
	}
	ca := testcert.New(t, "agent")
	cert, certKey := ca.Leaf()
	r := Start(t, Options{Coordinator: true, NoWait: true, Args: []string{
		"--auth-file", apidoc.AuthFile(t), "--api-key-file", keyFile, "--tls-cert", cert, "--tls-key", certKey,
	}})
	url := strings.Replace(r.URL(""), "http:", "https:", 1)
	agent := newAgentProcess(t, url, "KVCTRL_CACERT="+ca.File)
	agent.start()
	awaitKeys := func(want int) {
		t.Helper()
		Eventually(t, formTimeout, fmt.Sprint(want, " keys in the index"), func() error {
			body, err := callWithKey(http.MethodGet, agent.url+"/directory/stats", key, "")
			if err == nil && !strings.Contains(body, fmt.Sprintf(`"l2_count":%d,`, want)) {
				err = errors.New(body)
			}
			return err
		})
	}

	writeChunkFiles(t, dir, 0, 8)
	server := startDiskServer(t, agent.url, key, dir)
	awaitKeys(8)
	agent.awaitMetric("kvctrl_agent_files 8\n")

	t.Log("the server restarts")
	writeChunkFiles(t, dir, 8, 16)
	server.restart()
	awaitKeys(16)

	t.Log("the agent restarts, and sees only heartbeats")
	agent.stop()
	writeChunkFiles(t, dir, 16, 24)
	agent.start()
	awaitKeys(24)

	t.Log("a purge finds files that are not indexed")
	agent.awaitMetric("kvctrl_agent_files 24\n")
	writeChunkFiles(t, dir, 24, 32)
	wantCLI(t, url, 0, []string{"deleted 8 keys", "is verified"},
		"purge", "--salt", "tenant-00000003", "--yes", "--cacert", ca.File, "--token-file", keyFile)
	if files, err := os.ReadDir(dir); err != nil || len(files) != 24 {
		t.Errorf("got %d files (%v), want the other tenants' 24", len(files), err)
	}

	if _, err := callWithKey(http.MethodGet, agent.metricsURL+"/instances", "", ""); err == nil {
		t.Error("the metrics port forwards requests to the cluster")
	}
}
