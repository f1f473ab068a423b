package cli

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/app"
	"github.com/kvctrl/kvctrl/coordinator/plane"
	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

func TestDiscovery(t *testing.T) {
	const me = `{"node_id":"n2","cluster_id":"c1","peer_addr":"10.0.0.2:9400","url":"http://10.0.0.2:9000","nodes":[]}`
	if c, err := (replicaConfig{}).client(); err != nil || c.http.Transport.(*http.Transport).Proxy != nil {
		t.Error("requests to other replicas may go through a proxy")
	}
	got, err := replicaConfig{}.discover(context.Background(),
		startFakeReplica(t, 200, map[string]string{"/admin/status": me}).URL)
	want := (cluster.Identity{NodeID: "n2", ClusterID: "c1", PeerAddr: "10.0.0.2:9400", URL: "http://10.0.0.2:9000"})
	if err != nil || got != want {
		t.Errorf("%+v, %v", got, err)
	}
	hangUp := func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }
	raftPort := httptest.NewServer(http.HandlerFunc(hangUp))
	defer raftPort.Close()
	for _, tt := range []struct {
		url, has string
	}{
		{startFakeReplica(t, 200, map[string]string{"/admin/status": `{"node_id":""}`}).URL,
			"has no node ID yet"},
		{startFakeReplica(t, 200, map[string]string{"/admin/status": `<html>`}).URL, "not from a kvctrl replica"},
		{startFakeReplica(t, 404, map[string]string{"/admin/status": `{"detail":"Not Found","code":"not_found"}`}).URL,
			"404"},
		{startFakeReplica(t, 401,
			map[string]string{"/admin/status": `{"detail":"Invalid or missing API key","code":"unauthorized"}`}).URL,
			"--token-file"},
		{closedPortURL(t), "connection refused"},
		{raftPort.URL, "--join takes REST URLs"},
	} {
		got, err := (replicaConfig{}).discover(context.Background(), tt.url)
		if err == nil || !strings.Contains(err.Error(), tt.has) || !strings.Contains(err.Error(), tt.url) ||
			got != (cluster.Identity{}) {
			t.Errorf("%s: %+v, %v; want %q", tt.url, got, err, tt.has)
		}
	}
}

func TestDiscovery_SendsThisReplicasAPIKey(t *testing.T) {
	t.Setenv("LMCACHE_API_KEY", "of the environment")
	var shown []http.Header
	elsewhere := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		shown = append(shown, r.Header)
		_, _ = io.WriteString(w, `{"node_id":"n2"}`)
	}))
	defer elsewhere.Close()
	there := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		shown = append(shown, r.Header)
		http.Redirect(w, r, strings.Replace(elsewhere.URL, "127.0.0.1", "localhost", 1), http.StatusTemporaryRedirect)
	}))
	defer there.Close()
	for want, c := range map[string]replicaConfig{
		"of the environment": {},
		"first":              {Config: app.Config{Coordinator: plane.Coordinator{Keys: []string{"first", "second"}}}},
	} {
		shown = nil
		if _, err := c.discover(context.Background(), there.URL); err != nil || len(shown) != 2 {
			t.Fatalf("%d requests, %v", len(shown), err)
		}
		if got := shown[0].Get("Authorization"); got != "Bearer "+want {
			t.Errorf("shown %q, want %q", got, want)
		}
		if text := fmt.Sprint(shown[1]); strings.Contains(text, want) {
			t.Errorf("another host saw the key: %s", text)
		}
	}
}

func TestDiscovery_PresentsThisReplicasCertificate(t *testing.T) {
	url, files := startMutualTLSServer(t, `{"node_id":"n2"}`)
	for _, tt := range []struct {
		c  replicaConfig
		ok bool
	}{
		{replicaConfig{Config: app.Config{TLSCert: files.certFile, TLSKey: files.keyFile, TLSCA: files.caFile}}, true},
		{replicaConfig{}, false},
	} {
		if got, err := tt.c.discover(context.Background(), url); (err == nil) != tt.ok || tt.ok && got.NodeID != "n2" {
			t.Errorf("%+v: %+v, %v", tt.c, got, err)
		}
	}
	_, err := (replicaConfig{Config: app.Config{TLSCert: "/nonexistent", TLSKey: files.keyFile}}).client()
	if err == nil || !strings.Contains(err.Error(), "/nonexistent") {
		t.Errorf("without its certificate: %v", err)
	}
}

func TestDiscovery_TrustsJoinCAWithoutRequiringClientCertificates(t *testing.T) {
	ca := testcert.New(t, "test")
	cert, key := ca.Leaf()
	own, err := tlsFiles{certFile: cert, keyFile: key}.loadConfig()
	if err != nil {
		t.Fatal(err)
	}
	there := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"node_id":"n2"}`)
	}))
	there.TLS = own
	there.Config.ErrorLog = log.New(io.Discard, "", 0)
	there.StartTLS()
	defer there.Close()
	strict, files := startMutualTLSServer(t, `{"node_id":"n2"}`)
	plain := startFakeReplica(t, 200, nil).URL
	for _, tt := range []struct {
		what, url string
		c         replicaConfig
		has       string // in the error; "" for none
	}{
		{"join-ca", there.URL, replicaConfig{JoinCA: ca.File}, ""},
		{"no CA", there.URL, replicaConfig{}, "--join-ca"},
		{"another CA", there.URL, replicaConfig{JoinCA: files.caFile}, "--join-ca"},
		{"client certificate", strict, replicaConfig{JoinCA: files.caFile}, "--tls-cert"},
		{"http for https", strings.Replace(there.URL, "https", "http", 1), replicaConfig{}, "https://"},
		{"https for http", strings.Replace(plain, "http", "https", 1), replicaConfig{}, "http://"},
	} {
		_, err := tt.c.discover(context.Background(), tt.url)
		if tt.has == "" && err != nil || tt.has != "" && (err == nil || !strings.Contains(err.Error(), tt.has)) {
			t.Errorf("%s: %v, want %q", tt.what, err, tt.has)
		}
	}
	if _, err := (replicaConfig{JoinCA: key}).client(); err == nil || !strings.Contains(err.Error(), "no certificate") {
		t.Errorf("a file without a certificate: %v", err)
	}
}

func TestAlive_FindsTheReplicaOnAnyPortAndWithTLS(t *testing.T) {
	ca := testcert.New(t, "replicas")
	cert, key := ca.Leaf()
	pair, err := tls.LoadX509KeyPair(cert, key)
	if err != nil {
		t.Fatal(err)
	}
	authority, err := os.ReadFile(ca.File)
	if err != nil {
		t.Fatal(err)
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(authority)

	for name, secure := range map[string]bool{"plain": false, "TLS": true} {
		t.Run(name, func(t *testing.T) {
			r := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
				if req.URL.Path != "/healthz" {
					w.WriteHeader(http.StatusServiceUnavailable) // no leader
				}
			}))
			r.Config.ErrorLog = log.New(io.Discard, "", 0)
			if secure {
				r.TLS = &tls.Config{MinVersion: tls.VersionTLS12, Certificates: []tls.Certificate{pair},
					ClientAuth: tls.RequireAndVerifyClientCert, ClientCAs: pool}
				r.StartTLS()
				t.Setenv("KVCTRL_TLS_CERT", cert)
				t.Setenv("KVCTRL_TLS_KEY", key)
				t.Setenv("KVCTRL_TLS_CA", ca.File)
			} else {
				r.Start()
			}
			defer r.Close()
			_, port, err := net.SplitHostPort(r.Listener.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			t.Setenv("KVCTRL_PORT", port)
			if code, out, errs := kvctrld("alive"); code != 0 {
				t.Errorf("a replica that answers: exit code %d, %s%s", code, out, errs)
			}
			if code, _, errs := kvctrld("alive", r.URL+"/readyz"); code != exitFailed ||
				!secure && !strings.Contains(errs, "503") {
				t.Errorf("not ready: exit code %d, %s", code, errs)
			}
			r.Close()
			if code, _, _ := kvctrld("alive"); code != exitFailed {
				t.Errorf("a replica that is gone: exit code %d", code)
			}
		})
	}
}

func TestAlive_ReadsTheReplicasFlagsBehindAnInitProcess(t *testing.T) {
	t.Setenv("KVCTRL_PORT", "9001")
	for line, want := range map[string]string{
		"kvctrld serve": "http://localhost:9001",
		"/usr/local/bin/kvctrld serve --port 9100":          "http://localhost:9100",
		"/sbin/docker-init -- kvctrld serve --host ::1":     "http://[::1]:9001",
		"kvctrld serve --tls-cert=a --tls-key=b port=9200":  "https://localhost:9200",
		"/sbin/init splash":                                 "http://localhost:9001",
		"another serve --unknown":                           "http://localhost:9001",
		"kvctrld serve --host 10.0.0.1 --monitor-port=9301": "http://10.0.0.1:9001",
		"kvctrld coordinator --port 9300":                   "http://localhost:9300",
	} {
		c, err := configOf(strings.Fields(line))
		if got := c.ownURL(); err != nil || got != want {
			t.Errorf("%q: %s, %v, want %s", line, got, err, want)
		}
	}
}
