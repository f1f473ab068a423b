package agent

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator/agent/relay"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
)

const (
	// filesPerDisk is the number of chunk files that addDisk creates.
	filesPerDisk = 16
	// fileRank is the KV rank in the names of these files, which have the form MODEL@RANK@GROUP@HASH.data.
	fileRank = 0x01000100
)

// node is an agent between a fake cluster and a fake MP server, in virtual time. The directories are real.
type node struct {
	t     *testing.T
	agent *Agent

	mu sync.Mutex
	// The state of the fakes.
	adapters     []string // JSON objects in the server's status
	serverDown   bool
	clusterDown  bool
	target       diskscan.Target
	purgeRunning bool
	beforeOpen   func() // called when a scan opens its directory

	// What the fakes have seen.
	opened   []string                // the directory of each scan
	reports  map[string]report       // the latest report, by replica
	answered []diskscan.SearchResult // the agent's latest results for a purge
	warnings bytes.Buffer            // the agent's log
}

func withNode(t *testing.T, test func(t *testing.T, n *node)) {
	synctest.Test(t, func(t *testing.T) {
		n := &node{t: t, reports: map[string]report{}}
		logger := hclog.New(&hclog.LoggerOptions{Level: hclog.Warn, Output: &n.warnings, Mutex: &n.mu})
		var err error
		n.agent, err = New(Options{ScanInterval: time.Hour, Relay: relay.Options{
			Addr: "127.0.0.1:0", Replicas: []string{"http://a", "http://b"}, DataDir: t.TempDir(), Logger: logger,
		}})
		if err == nil {
			err = n.agent.Open()
		}
		if err != nil {
			t.Fatal(err)
		}
		n.agent.toReplicas, n.agent.toServers, n.agent.openDirectory = n, n, n.openDirectory
		defer n.stop()
		test(t, n)
	})
}

func (n *node) stop() {
	if n.agent.scanCtx.Err() == nil {
		ctx, cancel := context.WithCancel(n.t.Context())
		cancel()
		if err := n.agent.Serve(ctx); err != nil {
			n.t.Error(err)
		}
	}
}

// with calls f once the agent is idle, with the fakes locked.
func (n *node) with(f func()) {
	synctest.Wait()
	n.mu.Lock()
	defer n.mu.Unlock()
	f()
}

// addDisk gives the MP server an L2 adapter of the given class, with a new directory of chunk files.
func (n *node) addDisk(class string) (dir string) {
	dir = n.t.TempDir()
	for i := range filesPerDisk {
		name := fmt.Sprintf("m@0x%08x@0@00%02x.data", fileRank, i)
		if err := os.WriteFile(filepath.Join(dir, name), []byte("x"), 0o600); err != nil {
			n.t.Fatal(err)
		}
	}
	n.with(func() { n.adapters = append(n.adapters, fmt.Sprintf(`{"type":%q,"base_path":%q}`, class, dir)) })
	return dir
}

func (n *node) openDirectory(path string) (diskscan.Directory, error) {
	n.mu.Lock()
	n.opened = append(n.opened, path)
	beforeOpen := n.beforeOpen
	n.mu.Unlock()
	if beforeOpen != nil {
		beforeOpen()
	}
	return diskscan.Open(path)
}

// RoundTrip plays the replicas and the MP server. Both require the server's key.
func (n *node) RoundTrip(req *http.Request) (*http.Response, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	isForServer := req.URL.Host == "192.0.2.1:8080"
	isDown := n.clusterDown
	if isForServer {
		isDown = n.serverDown
	}
	if isDown {
		return nil, errors.New("connection refused")
	}
	w := httptest.NewRecorder()
	respond := func(values ...any) {
		for _, v := range values {
			_ = json.NewEncoder(w).Encode(v)
		}
	}
	switch route := req.Method + " " + req.URL.Path; {
	case req.Header.Get("X-Lmcache-Api-Key") != "key":
		w.WriteHeader(http.StatusUnauthorized)
	case isForServer:
		fmt.Fprintf(w, `{"storage_manager":{"l2_adapters":[%s]}}`, strings.Join(n.adapters, ","))
	case route == "POST /instances":
		body, _ := io.ReadAll(req.Body)
		if !json.Valid(body) {
			n.t.Errorf("the cluster got the registration %q", body)
		}
		respond(map[string]string{"instance_id": "rack/mp-1"})
	case route == "GET /instances":
		respond(map[string]any{"instances": []registration{{ID: "other"}, {"rack/mp-1", "192.0.2.1", 8080}}})
	case route == "PUT /instances/rack/mp-1/agent":
		var r report
		_ = json.NewDecoder(req.Body).Decode(&r)
		n.reports[req.URL.Host] = r
	case route == "GET "+diskscan.Path:
		n.writeIndex(req, respond)
	case route == "POST "+diskscan.Path:
		n.target.Incomplete = false
		respond(diskscan.Response{Active: true})
	case route == "GET "+diskscan.SearchPath:
		respond(diskscan.PurgeActivity{Running: n.purgeRunning})
	case route == "POST "+diskscan.SearchPath:
		var checkIn diskscan.CheckIn
		_ = json.NewDecoder(req.Body).Decode(&checkIn)
		n.answered = checkIn.Results
		respond(diskscan.Searches{Open: []diskscan.Search{{ID: "purge", Model: "m"}}})
	}
	return w.Result(), nil
}

// writeIndex lists the directory's files as those of the running server, which confirms the directory.
func (n *node) writeIndex(req *http.Request, respond func(...any)) {
	target := n.target
	target.Adapter = req.URL.Query().Get("adapter")
	keys := diskscan.Group{Model: "m", Rank: fileRank}
	keys.Current, keys.Reported, keys.Own = true, true, true
	for i := range filesPerDisk {
		keys.Hashes = append(keys.Hashes, diskscan.Hash{0, byte(i)})
	}
	respond(diskscan.Line{Target: &target}, diskscan.Line{Keys: &keys}, diskscan.Line{End: true})
}

// forward sends a request of the MP server through the agent, and returns the response body.
func (n *node) forward(method, path, body string) string {
	req := httptest.NewRequest(method, path, strings.NewReader(body))
	req.Header.Set("X-Lmcache-Api-Key", "key")
	resp, err := observer{agent: n.agent, next: n}.RoundTrip(req)
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close()
	text, _ := io.ReadAll(resp.Body)
	return string(text)
}

// register registers the server without an ID, so that the cluster chooses one.
func (n *node) register() {
	response := n.forward(http.MethodPost, "/instances", `{"instance_id":"","ip":"192.0.2.1","http_port":8080}`)
	if !strings.Contains(response, "rack/mp-1") {
		n.t.Errorf("the server got the response %q", response)
	}
}

// run lets virtual time pass, during which the MP server sends a heartbeat every 5 s.
func (n *node) run(d time.Duration) {
	end := time.Now().Add(d)
	for time.Now().Before(end) {
		n.forward(http.MethodPut, "/instances/rack/mp-1/heartbeat", "")
		time.Sleep(min(5*time.Second, time.Until(end)))
	}
}

// wantScans checks the number of scans since the start of the test.
func (n *node) wantScans(want int) {
	n.t.Helper()
	n.with(func() {
		n.t.Helper()
		if len(n.opened) != want {
			n.t.Errorf("got %d scans, want %d", len(n.opened), want)
		}
	})
}

// wantSilence checks that the agent has neither logged a warning nor sent a report.
func (n *node) wantSilence() {
	n.t.Helper()
	n.with(func() {
		n.t.Helper()
		if n.warnings.Len() > 0 || len(n.reports) > 0 {
			n.t.Errorf("got the reports %v and the warnings:\n%s", n.reports, &n.warnings)
		}
	})
}

// wantScanError checks the latest report to each replica, and that one warning has been logged. If want is empty, the
// report must say that all is well.
func (n *node) wantScanError(want string) {
	n.t.Helper()
	n.with(func() {
		n.t.Helper()
		for _, replica := range []string{"a", "b"} {
			got, reported := n.reports[replica]
			hasUnwantedProblem := want == "" && got != (report{})
			if !reported || !strings.Contains(got.ScanError, want) || hasUnwantedProblem {
				n.t.Errorf("replica %s has the report %+v, want the scan error %q", replica, got, want)
			}
		}
		if strings.Count(n.warnings.String(), "[WARN]") != 1 {
			n.t.Errorf("got the log:\n%swant one warning", &n.warnings)
		}
	})
}

func TestAgent_ScansAtStartAfterRestartsPeriodicallyAndForPurges(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.addDisk("FSL2Adapter")
		n.run(time.Second) // The server has registered before the agent started.
		n.wantScans(1)
		n.run(50 * time.Minute)
		n.wantScans(1)
		n.run(10 * time.Minute)
		n.wantScans(2)

		n.register()
		n.run(3 * time.Second)
		n.wantScans(3)
		n.with(func() { n.target.Incomplete = true }) // The first event of the new process arrives late.
		n.run(time.Minute)
		n.wantScans(4)

		n.with(func() { n.purgeRunning = true })
		n.run(5 * time.Second)
		n.wantScans(5)
		n.with(func() {
			if len(n.answered) != 1 || n.answered[0].Files != filesPerDisk || n.answered[0].Error != "" {
				t.Errorf("the purge got %+v, want %d files", n.answered, filesPerDisk)
			}
			n.purgeRunning = false
		})

		n.forward(http.MethodDelete, "/instances/rack/mp-1", "")
		time.Sleep(2 * time.Hour)
		n.wantScans(5)
		n.wantSilence()
	})
}

func TestAgent_RepairsTheEventsLostDuringItsOwnRestart(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.addDisk("FSL2Adapter")
		n.run(5 * time.Second)
		n.wantScans(1)
		n.with(func() { n.target.Incomplete = true }) // The server's next event reveals the gap.
		n.run(time.Minute)
		n.wantScans(2)
	})
}

func TestAgent_ForgetsACrashedServer(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.addDisk("FSL2Adapter")
		n.run(time.Minute)
		time.Sleep(2 * time.Hour)
		n.wantScans(1)
		if s := n.agent.takeSample(); s.servers != 0 || s.disks != 0 {
			t.Errorf("got %+v, want no server and no disk", s)
		}
	})
}

func TestAgent_ReplacesAServerThatRestartsWithANewID(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.addDisk("FSL2Adapter")
		n.agent.registered(registration{"crashed", "192.0.2.1", 8080}, http.Header{"X-Lmcache-Api-Key": {"key"}})
		n.register()
		n.run(5 * time.Second)
		if s := n.agent.takeSample(); s.servers != 1 || s.disks != 1 {
			t.Errorf("got %+v, want one server and one disk", s)
		}
	})
}

func TestAgent_IsSilentAndPromptWhileItsServerStarts(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.addDisk("FSL2Adapter")
		n.with(func() { n.serverDown = true })
		n.register()
		n.run(45 * time.Second)
		n.with(func() { n.serverDown = false })
		n.run(statusRetry.Max)
		n.wantScans(1)
		n.wantSilence()
	})
}

func TestAgent_DoesNotBlameTheDiskForAnOutage(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.addDisk("FSL2Adapter")
		n.register()
		n.with(func() { n.clusterDown = true })
		n.run(10 * time.Minute)
		n.with(func() { n.clusterDown = false })
		n.run(10 * time.Second)
		if s := n.agent.takeSample(); s.files != filesPerDisk || s.failing != 0 {
			t.Errorf("got %+v, want one successful scan", s)
		}
		n.wantSilence()
	})
}

func TestAgent_FollowsTheServersAdapters(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.with(func() { n.adapters = []string{`{"type":"S3L2Adapter"}`, `{"type":7,"base_path":[]}`} })
		n.run(time.Minute)
		n.wantScans(0)

		n.addDisk("FSL2Adapter")
		n.addDisk("FSNativeL2Adapter")
		n.run(statusInterval)
		if s := n.agent.takeSample(); s.disks != 2 || s.files != 2*filesPerDisk {
			t.Errorf("got %+v, want two scanned disks", s)
		}
		n.wantSilence()

		n.addDisk("FSL2Adapter")
		n.run(3 * statusInterval)
		if s := n.agent.takeSample(); s.disks != 1 || s.failing != 0 {
			t.Errorf("got %+v, want only the fs_native disk", s)
		}
		n.with(func() {
			if log := n.warnings.String(); strings.Count(log, "[WARN]") != 1 || !strings.Contains(log, "not scanned") {
				t.Errorf("got the log:\n%swant one warning about the two fs adapters", log)
			}
		})
	})
}

func TestAgent_ReportsAFailingScanUntilItRecovers(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		dir := n.addDisk("FSL2Adapter")
		if err := os.Rename(dir, dir+".away"); err != nil {
			t.Fatal(err)
		}
		n.run(gracePeriod - time.Second)
		n.wantSilence()
		n.run(time.Hour)
		n.wantScanError(dir + ": no such file")

		if err := os.Rename(dir+".away", dir); err != nil {
			t.Fatal(err)
		}
		n.run(scanRetry.Max + reportInterval)
		n.wantScanError("")
	})
}

func TestAgent_SurvivesAPanicInAScan(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.addDisk("FSL2Adapter")
		n.with(func() { n.beforeOpen = func() { panic("oops") } })
		n.run(2 * gracePeriod)
		n.wantScanError("bug: oops")
	})
}

func TestAgent_LeavesAHangingScanBehind(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		dir := n.addDisk("FSL2Adapter")
		mount := make(chan struct{})
		defer close(mount)
		n.with(func() { n.beforeOpen = func() { <-mount } })
		n.run(gracePeriod + 2*reportInterval)
		n.wantScanError(dir + " does not respond")

		for range 3 { // Restarts of the server must not block more threads, or hide the problem.
			n.with(func() { clear(n.reports) })
			n.register()
			n.run(2 * reportInterval)
			n.wantScans(1)
			n.wantScanError(dir + " does not respond")
		}
		began := time.Now()
		n.stop()
		if took := time.Since(began); took > scanShutdownGrace {
			t.Errorf("the shutdown took %s", took)
		}
	})
}
