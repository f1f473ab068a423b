package podmap

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus/testutil"
)

// testWatcher is a Watcher that runs until the end of the test, in virtual time.
type testWatcher struct {
	*Watcher
	t   *testing.T
	log *logBuffer
}

// logBuffer collects log output, and can be read concurrently with writes.
type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *logBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// startWatcher opens a Watcher, and runs it until the test ends.
func startWatcher(t *testing.T, o Options) *testWatcher {
	t.Helper()
	log := &logBuffer{}
	o.Logger = hclog.New(&hclog.LoggerOptions{Output: log, Level: hclog.Info})
	w, err := Open(o)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- w.Serve(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	return &testWatcher{Watcher: w, t: t, log: log}
}

// advance advances virtual time, and waits until the Watcher is idle.
func (w *testWatcher) advance(d time.Duration) *testWatcher {
	time.Sleep(d)
	synctest.Wait()
	return w
}

// wantPods checks the current map. want maps each server ID to the space-separated addresses of its pods.
func (w *testWatcher) wantPods(want map[string]string) {
	w.t.Helper()
	if diff := cmp.Diff(want, podAddresses(w.Current())); diff != "" {
		w.t.Errorf("pods at %s (-want +got):\n%s\nlog:\n%s", time.Now().Format(time.TimeOnly), diff, w.log)
	}
}

// podAddresses maps each server ID of m to the space-separated addresses of the server's pods. m may be nil.
func podAddresses(m *Map) map[string]string {
	addressesByServer := map[string]string{}
	if m == nil {
		return addressesByServer
	}
	for id, server := range m.Servers {
		var addresses []string
		for _, pod := range server.Pods {
			addresses = append(addresses, pod.Address)
		}
		addressesByServer[id] = strings.Join(addresses, " ")
	}
	return addressesByServer
}

func writeFile(t *testing.T, name, text string) {
	t.Helper()
	if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// fileWithServer returns the content of a pod map file with one server, whose pod is h:1.
func fileWithServer(id string) string { return "servers: {" + id + ": {pods: [h:1]}}\n" }

// settleTime is the time until a change takes effect. The file must have the same content in two consecutive polls.
const settleTime = 2*pollInterval + time.Millisecond

func TestWatcher_AdoptsOnlyCompleteAndValidVersionsOfTheFile(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "map.yaml")
	writeFile(t, file, fileWithServer("a"))
	synctest.Test(t, func(t *testing.T) {
		w := startWatcher(t, Options{File: file})
		w.wantPods(map[string]string{"a": "h:1"})
		first, changed := w.Current(), w.Changed()

		// Copying over the file truncates it, and then writes it in parts.
		writeFile(t, file, "")
		w.advance(pollInterval + time.Millisecond)
		writeFile(t, file, fileWithServer("b")[:12])
		w.advance(pollInterval)
		writeFile(t, file, fileWithServer("b"))
		w.advance(pollInterval)
		if w.Current() != first || w.Status().Fault != "" {
			t.Errorf("got status %+v during the copy, want the first map and no error", w.Status())
		}
		w.advance(pollInterval).wantPods(map[string]string{"b": "h:1"})
		select {
		case <-changed:
		default:
			t.Error("got an open Changed channel after the map changed, want it closed")
		}

		// A rename replaces the file with one that has the same size and an older modification time.
		writeFile(t, file+".new", fileWithServer("c"))
		if err := os.Chtimes(file+".new", time.Time{}, time.Unix(1, 0)); err != nil {
			t.Fatal(err)
		}
		if err := os.Rename(file+".new", file); err != nil {
			t.Fatal(err)
		}
		w.advance(settleTime).wantPods(map[string]string{"c": "h:1"})

		// The file becomes invalid, is deleted, and is then restored with equivalent content.
		unchanged := w.Changed()
		writeFile(t, file, "severs: {}\n")
		w.advance(time.Minute).wantPods(map[string]string{"c": "h:1"})
		if s := w.Status(); !strings.Contains(s.Fault,
			`map.yaml: line 1: unknown key "severs"; did you mean "servers"?`) {
			t.Errorf("got file error %q, want one about the unknown key", s.Fault)
		}
		if n := strings.Count(w.log.String(), "[ERROR]"); n != 1 {
			t.Errorf("got %d errors in the log, want 1:\n%s", n, w.log)
		}
		if err := os.Remove(file); err != nil {
			t.Fatal(err)
		}
		w.advance(settleTime).wantPods(map[string]string{"c": "h:1"})
		if s := w.Status(); !strings.Contains(s.Fault, "no such file") {
			t.Errorf("got file error %q, want one about the missing file", s.Fault)
		}
		writeFile(t, file, "# the same\n"+fileWithServer("c"))
		w.advance(settleTime).wantPods(map[string]string{"c": "h:1"})
		if s := w.Status(); s.Fault != "" || s.Servers != 1 || s.Pods != 1 {
			t.Errorf("got status %+v, want no error, one server and one pod", s)
		}
		select {
		case <-unchanged:
			t.Error("got a closed Changed channel although the map is the same, want it open")
		default:
		}
	})
}

// Kubernetes mounts a ConfigMap as a chain of symbolic links, and updates it by replacing the middle link.
func TestWatcher_FollowsConfigMapUpdates(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "map.yaml")
	mount := func(version, text string) {
		t.Helper()
		if err := os.Mkdir(filepath.Join(dir, version), 0o700); err != nil {
			t.Fatal(err)
		}
		writeFile(t, filepath.Join(dir, version, "map.yaml"), text)
		if err := os.Symlink(version, filepath.Join(dir, "..data_tmp")); err != nil {
			t.Fatal(err)
		}
		if err := os.Rename(filepath.Join(dir, "..data_tmp"), filepath.Join(dir, "..data")); err != nil {
			t.Fatal(err)
		}
	}
	mount("..1", fileWithServer("a"))
	if err := os.Symlink("..data/map.yaml", file); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		w := startWatcher(t, Options{File: file})
		w.wantPods(map[string]string{"a": "h:1"})
		mount("..2", fileWithServer("b"))
		if err := os.RemoveAll(filepath.Join(dir, "..1")); err != nil {
			t.Fatal(err)
		}
		w.advance(settleTime).wantPods(map[string]string{"b": "h:1"})
	})
}

func TestOpen_RejectsMissingFileAndUnusableSettings(t *testing.T) {
	file := filepath.Join(t.TempDir(), "map.yaml")
	if _, err := Open(Options{File: file}); err == nil {
		t.Error("got no error for a missing file, want one")
	}
	t.Setenv("KUBERNETES_SERVICE_HOST", "")
	for text, want := range map[string]string{
		"pods: x":                          "line 1: unknown key",
		"kubernetes: {selector: app=vllm}": "not running in a pod",
		"kubernetes: {selector: app=vllm, api_server: 'http://api:1'}": "no namespace is set",
	} {
		writeFile(t, file, text)
		_, err := Open(Options{File: file, serviceAccountDir: t.TempDir() + "/"})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got error %v, want %q", text, err, want)
		}
	}
}

func TestMetrics_ExportPodCountAndFailingSources(t *testing.T) {
	file := filepath.Join(t.TempDir(), "map.yaml")
	writeFile(t, file, "servers: {a: {pods: [h:1, h:2]}, b: {pods: []}}")
	w, err := Open(Options{File: file})
	if err != nil {
		t.Fatal(err)
	}
	const want = `
		# HELP kvctrl_kv_events_map_pods Pods in the pod map (--kv-events-map).
		# TYPE kvctrl_kv_events_map_pods gauge
		kvctrl_kv_events_map_pods 2
		# HELP kvctrl_kv_events_map_failing 1 while the pod map is stale, by source: ` +
		`the latest version of the file is invalid, or pods cannot be listed from Kubernetes.
		# TYPE kvctrl_kv_events_map_failing gauge
		kvctrl_kv_events_map_failing{source="file"} 0
		kvctrl_kv_events_map_failing{source="kubernetes"} 0
	`
	if err := testutil.CollectAndCompare(w.Metrics(), strings.NewReader(want), "kvctrl_kv_events_map_pods",
		"kvctrl_kv_events_map_failing"); err != nil {
		t.Error(err)
	}
}
