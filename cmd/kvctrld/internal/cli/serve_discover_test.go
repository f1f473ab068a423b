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
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

func TestDiscovery(t *testing.T) {
	if c, err := (replicaConfig{}).client(); err != nil || c.http.Transport.(*http.Transport).Proxy != nil {
		t.Error("requests to other replicas may go through a proxy")
	}
	// replicaWithStatus starts a replica with the given response to GET /admin/status, and returns its URL.
	replicaWithStatus := func(code int, body string) string {
		return startFakeReplica(t, code, map[string]string{"/admin/status": body}).URL
	}

	const status = `{"node_id":"n2","cluster_id":"c1","peer_addr":"10.0.0.2:9400","url":"http://10.0.0.2:9000",` +
		`"nodes":[]}`
	got, err := replicaConfig{}.discover(context.Background(), replicaWithStatus(200, status))
	want := cluster.Identity{NodeID: "n2", ClusterID: "c1", PeerAddr: "10.0.0.2:9400", URL: "http://10.0.0.2:9000"}
	if err != nil || got != want {
		t.Errorf("got %+v and error %v, want %+v", got, err, want)
	}

	hangUp := func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }
	raftPort := httptest.NewServer(http.HandlerFunc(hangUp))
	defer raftPort.Close()
	for _, tt := range []struct{ url, wantError string }{
		{url: replicaWithStatus(200, `{"node_id":""}`), wantError: "has no node ID yet"},
		{url: replicaWithStatus(200, `<html>`), wantError: "not from a kvctrl replica"},
		{url: replicaWithStatus(404, `{"detail":"Not Found","code":"not_found"}`), wantError: "404"},
		{
			url:       replicaWithStatus(401, `{"detail":"Invalid or missing API key","code":"unauthorized"}`),
			wantError: "--token-file",
		},
		{url: closedPortURL(t), wantError: "connection refused"},
		{url: raftPort.URL, wantError: "--join takes REST URLs"},
	} {
		got, err := (replicaConfig{}).discover(context.Background(), tt.url)
		if err == nil || !strings.Contains(err.Error(), tt.wantError) || !strings.Contains(err.Error(), tt.url) {
			t.Errorf("%s: got error %v, want one with the URL and %q", tt.url, err, tt.wantError)
		}
		if got != (cluster.Identity{}) {
			t.Errorf("%s: got the identity %+v, want none", tt.url, got)
		}
	}
}

func TestDiscovery_SendsThisReplicasAPIKey(t *testing.T) {
	t.Setenv("LMCACHE_API_KEY", "of the environment")
	var headers []http.Header // of the requests to both servers, in order
	otherHost := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		headers = append(headers, r.Header)
		_, _ = io.WriteString(w, `{"node_id":"n2"}`)
	}))
	defer otherHost.Close()
	redirecting := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		headers = append(headers, r.Header)
		http.Redirect(w, r, strings.Replace(otherHost.URL, "127.0.0.1", "localhost", 1), http.StatusTemporaryRedirect)
	}))
	defer redirecting.Close()
	for wantKey, c := range map[string]replicaConfig{
		"of the environment": {},
		"first": {Config: app.Config{
			Coordinator: coordinator.Coordinator{Keys: []string{"first", "second"}},
		}},
	} {
		headers = nil
		if _, err := c.discover(context.Background(), redirecting.URL); err != nil || len(headers) != 2 {
			t.Fatalf("got %d requests and error %v, want 2 requests", len(headers), err)
		}
		if got := headers[0].Get("Authorization"); got != "Bearer "+wantKey {
			t.Errorf("got the authorization %q, want the key %q", got, wantKey)
		}
		if text := fmt.Sprint(headers[1]); strings.Contains(text, wantKey) {
			t.Errorf("another host saw the key: %s", text)
		}
	}
}

func TestDiscovery_PresentsThisReplicasCertificate(t *testing.T) {
	url, files := startMutualTLSServer(t, `{"node_id":"n2"}`)
	withCert := replicaConfig{TLSCert: files.certFile, TLSKey: files.keyFile, TLSCA: files.caFile}
	if got, err := withCert.discover(context.Background(), url); err != nil || got.NodeID != "n2" {
		t.Errorf("with a certificate: got %+v and error %v, want the node n2", got, err)
	}
	if got, err := (replicaConfig{}).discover(context.Background(), url); err == nil {
		t.Errorf("without a certificate: got %+v, want an error", got)
	}
	_, err := (replicaConfig{TLSCert: "/nonexistent", TLSKey: files.keyFile}).client()
	if err == nil || !strings.Contains(err.Error(), "/nonexistent") {
		t.Errorf("with a missing certificate file: got error %v, want one that names the file", err)
	}
}

func TestDiscovery_TrustsJoinCAWithoutRequiringClientCertificates(t *testing.T) {
	ca := testcert.New(t, "test")
	cert, key := ca.Leaf()
	serverTLS, err := tlsFiles{certFile: cert, keyFile: key}.loadConfig()
	if err != nil {
		t.Fatal(err)
	}
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"node_id":"n2"}`)
	}))
	server.TLS = serverTLS
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	defer server.Close()
	mutualTLSURL, otherFiles := startMutualTLSServer(t, `{"node_id":"n2"}`)
	plainURL := startFakeReplica(t, 200, nil).URL

	if _, err := (replicaConfig{JoinCA: ca.File}).discover(context.Background(), server.URL); err != nil {
		t.Errorf("with the server's CA: %v", err)
	}
	for _, tt := range []struct{ name, url, joinCA, wantError string }{
		{name: "no CA", url: server.URL, wantError: "--join-ca"},
		{name: "another CA", url: server.URL, joinCA: otherFiles.caFile, wantError: "--join-ca"},
		{name: "no client certificate", url: mutualTLSURL, joinCA: otherFiles.caFile, wantError: "--tls-cert"},
		{name: "http for https", url: strings.Replace(server.URL, "https", "http", 1), wantError: "https://"},
		{name: "https for http", url: strings.Replace(plainURL, "http", "https", 1), wantError: "http://"},
	} {
		_, err := replicaConfig{JoinCA: tt.joinCA}.discover(context.Background(), tt.url)
		if err == nil || !strings.Contains(err.Error(), tt.wantError) {
			t.Errorf("%s: got error %v, want %q", tt.name, err, tt.wantError)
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
			code, _, errs := kvctrld("alive", r.URL+"/readyz")
			if code != exitFailed {
				t.Errorf("a replica that is not ready: exit code %d, %s", code, errs)
			}
			if !secure && !strings.Contains(errs, "503") {
				t.Errorf("a replica that is not ready: got %q, want the status 503", errs)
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
	t.Setenv("KVCTRL_PEER_ADDR", "0.0.0.0:9400")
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
