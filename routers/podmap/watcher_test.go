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

// watching is a Watcher that runs until the end of the test, in virtual time.
type watching struct {
	*Watcher
	t   *testing.T
	log *logged
}

// logged is a log that can be read while it is written.
type logged struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *logged) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *logged) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

func watch(t *testing.T, o Options) *watching {
	t.Helper()
	log := &logged{}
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
	return &watching{w, t, log}
}

// after lets time pass.
func (w *watching) after(d time.Duration) *watching {
	time.Sleep(d)
	synctest.Wait()
	return w
}

// want compares the addresses of each server's pods.
func (w *watching) want(pods map[string]string) {
	w.t.Helper()
	got := map[string]string{}
	if m := w.Current(); m != nil {
		for id, s := range m.Servers {
			var addresses []string
			for _, p := range s.Pods {
				addresses = append(addresses, p.Address)
			}
			got[id] = strings.Join(addresses, " ")
		}
	}
	if diff := cmp.Diff(pods, got); diff != "" {
		w.t.Errorf("pods after %s (-want +got):\n%s\n%s", time.Since(time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC)),
			diff, w.log)
	}
}

func write(t *testing.T, name, text string) {
	t.Helper()
	if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// server returns a file with one server.
func server(id string) string { return "servers: {" + id + ": {pods: [h:1]}}\n" }

// settled is how long a change takes to count: it is seen, and is still the same.
const settled = 2*lookEvery + time.Millisecond

func TestWatcher_File(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "map.yaml")
	write(t, file, server("a"))
	synctest.Test(t, func(t *testing.T) {
		w := watch(t, Options{File: file})
		w.want(map[string]string{"a": "h:1"})
		first, changed := w.Current(), w.Changed()

		write(t, file, "") // somebody copies another file over it
		w.after(lookEvery + time.Millisecond)
		write(t, file, server("b")[:12])
		w.after(lookEvery)
		write(t, file, server("b"))
		w.after(lookEvery)
		if w.Current() != first || w.Status().Fault != "" {
			t.Errorf("half of a file counted: %+v", w.Status())
		}
		w.after(lookEvery).want(map[string]string{"b": "h:1"})
		select {
		case <-changed:
		default:
			t.Error("the change was not told")
		}

		// By rename, with an older date and the same size.
		write(t, file+".new", server("c"))
		if err := os.Chtimes(file+".new", time.Time{}, time.Unix(1, 0)); err != nil {
			t.Fatal(err)
		}
		if err := os.Rename(file+".new", file); err != nil {
			t.Fatal(err)
		}
		w.after(settled).want(map[string]string{"c": "h:1"})

		// Broken, gone and whole again.
		same := w.Changed()
		write(t, file, "severs: {}\n")
		w.after(time.Minute).want(map[string]string{"c": "h:1"})
		if s := w.Status(); !strings.Contains(s.Fault,
			`map.yaml: line 1: unknown key "severs"; did you mean "servers"?`) {
			t.Errorf("status %+v", s)
		}
		if n := strings.Count(w.log.String(), "[ERROR]"); n != 1 {
			t.Errorf("%d errors in the log:\n%s", n, w.log)
		}
		if err := os.Remove(file); err != nil {
			t.Fatal(err)
		}
		w.after(settled).want(map[string]string{"c": "h:1"})
		if s := w.Status(); !strings.Contains(s.Fault, "no such file") {
			t.Errorf("status %+v", s)
		}
		write(t, file, "# the same\n"+server("c"))
		w.after(settled).want(map[string]string{"c": "h:1"})
		if s := w.Status(); s.Fault != "" || s.Servers != 1 || s.Pods != 1 {
			t.Errorf("status %+v", s)
		}
		select {
		case <-same:
			t.Error("a change was told, and there was none")
		default:
		}
	})
}

// Kubernetes mounts a ConfigMap as links to links, and replaces the one in the middle.
func TestWatcher_ConfigMap(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "map.yaml")
	mount := func(version, text string) {
		t.Helper()
		if err := os.Mkdir(filepath.Join(dir, version), 0o700); err != nil {
			t.Fatal(err)
		}
		write(t, filepath.Join(dir, version, "map.yaml"), text)
		if err := os.Symlink(version, filepath.Join(dir, "..data_tmp")); err != nil {
			t.Fatal(err)
		}
		if err := os.Rename(filepath.Join(dir, "..data_tmp"), filepath.Join(dir, "..data")); err != nil {
			t.Fatal(err)
		}
	}
	mount("..1", server("a"))
	if err := os.Symlink("..data/map.yaml", file); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		w := watch(t, Options{File: file})
		w.want(map[string]string{"a": "h:1"})
		mount("..2", server("b"))
		if err := os.RemoveAll(filepath.Join(dir, "..1")); err != nil {
			t.Fatal(err)
		}
		w.after(settled).want(map[string]string{"b": "h:1"})
	})
}

func TestOpen_Refuses(t *testing.T) {
	file := filepath.Join(t.TempDir(), "map.yaml")
	if _, err := Open(Options{File: file}); err == nil {
		t.Error("a file that is not there was taken")
	}
	t.Setenv("KUBERNETES_SERVICE_HOST", "")
	for text, want := range map[string]string{
		"pods: x":                          "line 1: unknown key",
		"kubernetes: {selector: app=vllm}": "not running in a pod",
		"kubernetes: {selector: app=vllm, api_server: 'http://api:1'}": "no namespace is set",
	} {
		write(t, file, text)
		_, err := Open(Options{File: file, account: t.TempDir() + "/"})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: error %v, want %q", text, err, want)
		}
	}
}

func TestWatcher_Metrics(t *testing.T) {
	file := filepath.Join(t.TempDir(), "map.yaml")
	write(t, file, "servers: {a: {pods: [h:1, h:2]}, b: {pods: []}}")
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
