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

// inCluster runs a Watcher in virtual time whose file has this text, with API for the address of
// the server. Two MP servers are registered, one by its pod's address and one by its host's.
func inCluster(t *testing.T, text string, test func(t *testing.T, s *apiServer, w *watching, file string)) {
	file := filepath.Join(t.TempDir(), "map.yaml")
	synctest.Test(t, func(t *testing.T) {
		s := startAPI(t)
		s.set(mpServer(1, "10.0.1.9"), engine(1, "a", "10.0.1.1"), unready(engine(1, "b", "10.0.1.2")),
			engine(2, "c", "10.0.2.1"), engine(3, "d", "10.0.3.1"))
		write(t, file, strings.ReplaceAll(text, "API", s.url))
		w := watch(t, Options{File: file, dial: s.dial, Servers: func() []Registered {
			return []Registered{{ID: "mp-1", IP: "10.0.1.9"}, {ID: "mp-2", IP: "192.168.0.2"}}
		}})
		test(t, s, w, file)
	})
}

const allEngines = "kubernetes: {selector: app=vllm, namespace: llm, api_server: API}\n"

func TestKubernetes_Changes(t *testing.T) {
	inCluster(t, "tiers: l2\n"+allEngines, func(t *testing.T, s *apiServer, w *watching, _ string) {
		if w.Current() != nil {
			t.Error("a map before the pods are known")
		}
		start := map[string]string{"mp-1": "10.0.1.1:8000", "mp-2": "10.0.2.1:8000"}
		w.after(settled).want(start)
		if m := w.Current(); m.Servers["mp-1"].Tiers != m.rest.Tiers || m.rest.Tiers == 0 {
			t.Errorf("what holds for all servers does not hold for mp-1: %+v", m)
		}

		s.set(engine(1, "b", "10.0.1.2"), engine(2, "e", "10.0.2.2"))
		w.after(settled).want(map[string]string{"mp-1": "10.0.1.1:8000 10.0.1.2:8000",
			"mp-2": "10.0.2.1:8000 10.0.2.2:8000"})

		ending := engine(1, "b", "10.0.1.2")
		ending.Metadata.DeletionTimestamp = "2026-01-01T00:00:00Z"
		s.set(ending, gone(engine(2, "e", "")))
		w.after(settled).want(start)

		other := engine(2, "c", "10.0.2.1") // its label changes
		other.Metadata.Labels = map[string]string{"app": "other"}
		s.set(other)
		w.after(settled).want(map[string]string{"mp-1": "10.0.1.1:8000"})

		// The MP server's pod is another one now, with another address that nobody
		// has registered. Of the node of mp-2, nothing is known without its engine.
		s.set(gone(mpServer(1, "")), mpServer(1, "10.0.1.8"))
		w.after(settled).want(map[string]string{})
		if st := w.Status(); st.Unplaced != 2 || st.Examples[0] != "mp-1" {
			t.Errorf("status %+v", st)
		}
	})
}

// A watch goes on where the last one ended, for hours, and nothing is listed again.
func TestKubernetes_OneList(t *testing.T) {
	inCluster(t, allEngines, func(t *testing.T, s *apiServer, w *watching, _ string) {
		for range 12 {
			w.after(5 * time.Minute)
			s.set(onNode(1, "other", "10.9.9.9", nil)) // of no interest, but versions pass
			w.after(2 * time.Minute)                   // bookmarks tell them
			s.forget()
		}
		s.set(gone(engine(1, "a", "")))
		w.after(settled).want(map[string]string{"mp-2": "10.0.2.1:8000"})
		s.with(func() {
			if s.asked["list app=vllm"] != 1 || s.asked["watch app=vllm"] < 8 || s.asked["watch app=vllm"] > 18 {
				t.Errorf("asked %v", s.asked)
			}
		})
		if strings.Contains(w.log.String(), "[WARN]") {
			t.Error(w.log)
		}
	})
}

func TestKubernetes_Outage(t *testing.T) {
	inCluster(t, allEngines, func(t *testing.T, s *apiServer, w *watching, _ string) {
		start := map[string]string{"mp-1": "10.0.1.1:8000", "mp-2": "10.0.2.1:8000"}
		w.after(settled).want(start)
		s.with(func() { s.refuse = http.StatusServiceUnavailable })
		w.after(time.Hour).want(start)
		if st := w.Status(); !strings.Contains(st.Kubernetes, "503: no: Service Unavailable") {
			t.Errorf("status %+v", st)
		}
		s.with(func() {
			if n := s.asked["list app=vllm"]; n > 200 {
				t.Errorf("asked %d times in an hour", n)
			}
			s.refuse = 0
		})
		s.set(gone(engine(1, "a", "")))
		s.forget()
		w.after(2 * maxPause).want(map[string]string{"mp-2": "10.0.2.1:8000"})
		if st := w.Status(); st.Kubernetes != "" {
			t.Errorf("status %+v", st)
		}
		if n := strings.Count(w.log.String(), "[WARN]"); n != 2 { // once for each list
			t.Errorf("%d warnings:\n%s", n, w.log)
		}
	})
}

// What is forgotten between two watches is found by a new list.
func TestKubernetes_Gone(t *testing.T) {
	inCluster(t, allEngines, func(t *testing.T, s *apiServer, w *watching, _ string) {
		w.after(settled)
		s.outrun()
		s.set(gone(engine(1, "a", "")), engine(3, "f", "10.0.3.2"), engine(2, "f", "10.0.2.3"))
		w.after(settled + 2*firstPause).want(map[string]string{"mp-2": "10.0.2.1:8000 10.0.2.3:8000"})
	})
}

func TestKubernetes_Pages(t *testing.T) {
	inCluster(t, allEngines, func(t *testing.T, s *apiServer, w *watching, _ string) {
		var many []podObject
		for i := range 2*pageSize + 10 {
			many = append(many, engine(2, fmt.Sprintf("many-%04d", i), fmt.Sprintf("10.1.%d.%d", i/250, i%250)))
		}
		w.after(settled)
		s.outrun()
		s.set(many...)
		w.after(settled + 2*firstPause)
		if n := w.Status().Pods; n != len(many)+2 {
			t.Errorf("%d pods, want %d", n, len(many)+2)
		}
		s.with(func() {
			if n := s.asked["list app=vllm"]; n != 1+3 {
				t.Errorf("%d pages", n)
			}
		})
	})
}

// The map that works stays until the pods of a new one are known.
func TestKubernetes_NewFile(t *testing.T) {
	inCluster(t, allEngines, func(t *testing.T, s *apiServer, w *watching, file string) {
		start := map[string]string{"mp-1": "10.0.1.1:8000", "mp-2": "10.0.2.1:8000"}
		w.after(settled).want(start)
		s.with(func() { s.refuse = http.StatusForbidden })
		write(t, file, `
kubernetes:
  - {selector: {app: vllm, model: x}, namespace: "*", port: 8001, api_server: "`+s.url+`"}
servers: {mp-3: {pods: [h:1]}}`)
		w.after(time.Minute).want(start)
		if st := w.Status(); !strings.Contains(st.Kubernetes, "403: no: Forbidden") {
			t.Errorf("status %+v", st)
		}
		x := engine(2, "x", "10.0.2.7")
		x.Metadata.Namespace, x.Metadata.Labels = "others", map[string]string{"app": "vllm", "model": "x"}
		s.set(x)
		s.with(func() { s.refuse = 0 })
		w.after(2 * maxPause).want(map[string]string{"mp-2": "10.0.2.7:8001", "mp-3": "h:1"})
		write(t, file, "servers: {}")
		w.after(settled).want(map[string]string{})
	})
}

// In a pod, everything is where Kubernetes puts it, and it is replaced while we run.
func TestKubernetes_Account(t *testing.T) {
	t.Setenv("KUBERNETES_SERVICE_HOST", "api")
	t.Setenv("KUBERNETES_SERVICE_PORT", "443")
	account, file := t.TempDir()+"/", filepath.Join(t.TempDir(), "map.yaml")
	write(t, file, "kubernetes: {selector: app=vllm}")
	write(t, account+"namespace", "llm\n")
	write(t, account+"token", "one\n")
	synctest.Test(t, func(t *testing.T) {
		forAPI := func(c *x509.Certificate) { c.DNSNames = []string{"api"} }
		before, after := testcert.New(t, "before"), testcert.New(t, "after")
		cert, key := after.Leaf(forAPI)
		s := startAPI(t, cert, key)
		s.token = "two"
		s.set(engine(2, "c", "10.0.2.1"))
		copyFile(t, before.File, account+"ca.crt")
		w := watch(t, Options{File: file, dial: s.dial, account: account, Servers: func() []Registered {
			return []Registered{{ID: "mp-2", IP: "192.168.0.2"}}
		}})
		w.after(settled).want(map[string]string{})
		if st := w.Status(); !strings.Contains(st.Kubernetes, "certificate signed by unknown authority") {
			t.Errorf("status %+v", st)
		}
		copyFile(t, after.File, account+"ca.crt")
		w.after(2 * maxPause).want(map[string]string{})
		if st := w.Status(); !strings.Contains(st.Kubernetes, "401") {
			t.Errorf("status %+v", st)
		}
		write(t, account+"token", "two\n")
		w.after(2 * maxPause).want(map[string]string{"mp-2": "10.0.2.1:8000"})
	})
}

func copyFile(t *testing.T, from, to string) {
	t.Helper()
	b, err := os.ReadFile(from)
	if err != nil {
		t.Fatal(err)
	}
	write(t, to, string(b))
}
