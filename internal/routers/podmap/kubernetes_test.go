package podmap

import (
	"crypto/x509"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

// runWithFakeCluster calls test in virtual time, with a fake API server and a running Watcher. text is the content of
// the pod map file, in which "API" stands for the server's URL. Two MP servers are registered: mp-1 with the address of
// its pod on node 1, and mp-2 with the address of node 2.
func runWithFakeCluster(
	t *testing.T, text string, test func(t *testing.T, s *fakeAPIServer, w *testWatcher, file string),
) {
	file := filepath.Join(t.TempDir(), "map.yaml")
	synctest.Test(t, func(t *testing.T) {
		s := startFakeAPIServer(t)
		s.setPods(serverPod(1, "10.0.1.9"), enginePod(1, "a", "10.0.1.1"), unready(enginePod(1, "b", "10.0.1.2")),
			enginePod(2, "c", "10.0.2.1"), enginePod(3, "d", "10.0.3.1"))
		writeFile(t, file, strings.ReplaceAll(text, "API", s.url))
		w := startWatcher(t, Options{File: file, dial: s.dial, Servers: func() []Instance {
			return []Instance{{ID: "mp-1", IP: "10.0.1.9"}, {ID: "mp-2", IP: "192.168.0.2"}}
		}})
		test(t, s, w, file)
	})
}

// discoveryFile is a pod map file that discovers all engines in the namespace llm.
const discoveryFile = "kubernetes: {selector: app=vllm, namespace: llm, api_server: API}\n"

func TestDiscovery_FollowsReadinessLabelsAndDeletions(t *testing.T) {
	runWithFakeCluster(t, "tiers: l2\n"+discoveryFile, func(t *testing.T, s *fakeAPIServer, w *testWatcher, _ string) {
		if w.Current() != nil {
			t.Error("got a map before the pods were listed, want nil")
		}
		initialPods := map[string]string{"mp-1": "10.0.1.1:8000", "mp-2": "10.0.2.1:8000"}
		w.advance(settleTime).wantPods(initialPods)
		if m := w.Current(); m.Servers["mp-1"].Tiers != m.defaults.Tiers || m.defaults.Tiers == 0 {
			t.Errorf("got tiers %b for mp-1 and default tiers %b, want l2 for both",
				m.Servers["mp-1"].Tiers, m.defaults.Tiers)
		}

		s.setPods(enginePod(1, "b", "10.0.1.2"), enginePod(2, "e", "10.0.2.2"))
		w.advance(settleTime).wantPods(map[string]string{"mp-1": "10.0.1.1:8000 10.0.1.2:8000",
			"mp-2": "10.0.2.1:8000 10.0.2.2:8000"})

		terminating := enginePod(1, "b", "10.0.1.2")
		terminating.Metadata.DeletionTimestamp = "2026-01-01T00:00:00Z"
		s.setPods(terminating, deleted(enginePod(2, "e", "")))
		w.advance(settleTime).wantPods(initialPods)

		other := enginePod(2, "c", "10.0.2.1") // the selector no longer matches this pod
		other.Metadata.Labels = map[string]string{"app": "other"}
		s.setPods(other)
		w.advance(settleTime).wantPods(map[string]string{"mp-1": "10.0.1.1:8000"})

		// The pod of mp-1 is replaced by one whose address is not registered. No selected pod remains on the node of
		// mp-2, so that node's address is unknown.
		s.setPods(deleted(serverPod(1, "")), serverPod(1, "10.0.1.8"))
		w.advance(settleTime).wantPods(map[string]string{})
		if status := w.Status(); status.Unplaced != 2 || status.Examples[0] != "mp-1" {
			t.Errorf("got status %+v, want two unassigned servers, starting with mp-1", status)
		}
	})
}

func TestDiscovery_ResumesWatchesWithoutListingAgain(t *testing.T) {
	runWithFakeCluster(t, discoveryFile, func(t *testing.T, s *fakeAPIServer, w *testWatcher, _ string) {
		for range 12 {
			w.advance(5 * time.Minute)
			s.setPods(runningPod(1, "other", "10.9.9.9", nil)) // an unselected pod advances the version
			w.advance(2 * time.Minute)                         // a bookmark reports the new version
			s.compact()
		}
		s.setPods(deleted(enginePod(1, "a", "")))
		w.advance(settleTime).wantPods(map[string]string{"mp-2": "10.0.2.1:8000"})
		s.withLock(func() {
			numWatches := s.requests["watch app=vllm"]
			if s.requests["list app=vllm"] != 1 || numWatches < 8 || numWatches > 18 {
				t.Errorf("got requests %v, want 1 list and 8 to 18 watches of the engines", s.requests)
			}
		})
		if strings.Contains(w.log.String(), "[WARN]") {
			t.Errorf("got warnings, want none:\n%s", w.log)
		}
	})
}

func TestDiscovery_KeepsPodsAndBacksOffDuringOutage(t *testing.T) {
	runWithFakeCluster(t, discoveryFile, func(t *testing.T, s *fakeAPIServer, w *testWatcher, _ string) {
		initialPods := map[string]string{"mp-1": "10.0.1.1:8000", "mp-2": "10.0.2.1:8000"}
		w.advance(settleTime).wantPods(initialPods)
		s.withLock(func() { s.failWith = http.StatusServiceUnavailable })
		w.advance(time.Hour).wantPods(initialPods)
		w.wantKubernetesError("503: rejected: Service Unavailable")
		s.withLock(func() {
			if n := s.requests["list app=vllm"]; n > 200 {
				t.Errorf("got %d list requests in an hour, want at most 200", n)
			}
			s.failWith = 0
		})
		s.setPods(deleted(enginePod(1, "a", "")))
		s.compact()
		w.advance(2 * maxRetryDelay).wantPods(map[string]string{"mp-2": "10.0.2.1:8000"})
		if status := w.Status(); status.Kubernetes != "" {
			t.Errorf("got Kubernetes error %q after the outage, want none", status.Kubernetes)
		}
		if n := strings.Count(w.log.String(), "[WARN]"); n != 2 { // one for the engines, and one for the servers
			t.Errorf("got %d warnings, want 2:\n%s", n, w.log)
		}
	})
}

func TestDiscovery_ListsAgainAfterResourceVersionExpires(t *testing.T) {
	runWithFakeCluster(t, discoveryFile, func(t *testing.T, s *fakeAPIServer, w *testWatcher, _ string) {
		w.advance(settleTime)
		s.expireWatches()
		s.setPods(deleted(enginePod(1, "a", "")), enginePod(3, "f", "10.0.3.2"), enginePod(2, "f", "10.0.2.3"))
		w.advance(settleTime + 2*minRetryDelay).wantPods(map[string]string{"mp-2": "10.0.2.1:8000 10.0.2.3:8000"})
	})
}

func TestDiscovery_ReadsAllPagesOfAList(t *testing.T) {
	runWithFakeCluster(t, discoveryFile, func(t *testing.T, s *fakeAPIServer, w *testWatcher, _ string) {
		var many []podObject
		for i := range 2*listPageSize + 10 {
			many = append(many, enginePod(2, fmt.Sprintf("many-%04d", i), fmt.Sprintf("10.1.%d.%d", i/250, i%250)))
		}
		w.advance(settleTime)
		s.expireWatches()
		s.setPods(many...)
		w.advance(settleTime + 2*minRetryDelay)
		if n := w.Status().Pods; n != len(many)+2 {
			t.Errorf("got %d pods, want %d", n, len(many)+2)
		}
		s.withLock(func() {
			if n := s.requests["list app=vllm"]; n != 1+3 {
				t.Errorf("got %d list requests, want 1 for the first list and 3 for the second", n)
			}
		})
	})
}

func TestDiscovery_KeepsPreviousMapUntilPodsOfNewSelectorAreListed(t *testing.T) {
	runWithFakeCluster(t, discoveryFile, func(t *testing.T, s *fakeAPIServer, w *testWatcher, file string) {
		initialPods := map[string]string{"mp-1": "10.0.1.1:8000", "mp-2": "10.0.2.1:8000"}
		w.advance(settleTime).wantPods(initialPods)
		s.withLock(func() { s.failWith = http.StatusForbidden })
		writeFile(t, file, `
kubernetes:
  - {selector: {app: vllm, model: x}, namespace: "*", port: 8001, api_server: "`+s.url+`"}
servers: {mp-3: {pods: [h:1]}}`)
		w.advance(time.Minute).wantPods(initialPods)
		w.wantKubernetesError("403: rejected: Forbidden")
		newEngine := enginePod(2, "x", "10.0.2.7")
		newEngine.Metadata.Namespace = "others"
		newEngine.Metadata.Labels = map[string]string{"app": "vllm", "model": "x"}
		s.setPods(newEngine)
		s.withLock(func() { s.failWith = 0 })
		w.advance(2 * maxRetryDelay).wantPods(map[string]string{"mp-2": "10.0.2.7:8001", "mp-3": "h:1"})
		writeFile(t, file, "servers: {}")
		w.advance(settleTime).wantPods(map[string]string{})
	})
}

func TestDiscovery_UsesInClusterConfigAndRotatedCredentials(t *testing.T) {
	t.Setenv("KUBERNETES_SERVICE_HOST", "api")
	t.Setenv("KUBERNETES_SERVICE_PORT", "443")
	account, file := t.TempDir()+"/", filepath.Join(t.TempDir(), "map.yaml")
	writeFile(t, file, "kubernetes: {selector: app=vllm}")
	writeFile(t, account+"namespace", "llm\n")
	writeFile(t, account+"token", "one\n")
	synctest.Test(t, func(t *testing.T) {
		forAPI := func(c *x509.Certificate) { c.DNSNames = []string{"api"} }
		before, after := testcert.New(t, "before"), testcert.New(t, "after")
		cert, key := after.Leaf(forAPI)
		s := startFakeAPIServer(t, cert, key)
		s.token = "two"
		s.setPods(enginePod(2, "c", "10.0.2.1"))
		copyFile(t, before.File, account+"ca.crt")
		w := startWatcher(t, Options{File: file, dial: s.dial, serviceAccountDir: account, Servers: func() []Instance {
			return []Instance{{ID: "mp-2", IP: "192.168.0.2"}}
		}})
		w.advance(settleTime).wantPods(map[string]string{})
		w.wantKubernetesError("certificate signed by unknown authority")
		copyFile(t, after.File, account+"ca.crt")
		w.advance(2 * maxRetryDelay).wantPods(map[string]string{})
		w.wantKubernetesError("401")
		writeFile(t, account+"token", "two\n")
		w.advance(2 * maxRetryDelay).wantPods(map[string]string{"mp-2": "10.0.2.1:8000"})
	})
}

// wantKubernetesError checks that Status reports a discovery error that contains want.
func (w *testWatcher) wantKubernetesError(want string) {
	w.t.Helper()
	if got := w.Status().Kubernetes; !strings.Contains(got, want) {
		w.t.Errorf("got Kubernetes error %q, want one that contains %q", got, want)
	}
}

func copyFile(t *testing.T, from, to string) {
	t.Helper()
	b, err := os.ReadFile(from)
	if err != nil {
		t.Fatal(err)
	}
	writeFile(t, to, string(b))
}
