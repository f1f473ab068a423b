package e2e

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

// pemOf returns a file with a new certificate and its key, as HAProxy reads them.
func pemOf(t *testing.T, ca *testcert.CA, addresses ...string) string {
	t.Helper()
	cert, key := ca.Leaf(func(c *x509.Certificate) {
		for _, a := range addresses {
			c.IPAddresses = append(c.IPAddresses, net.ParseIP(a))
		}
	})
	var both []byte
	for _, file := range []string{cert, key} {
		b, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		both = append(both, b...)
	}
	out := filepath.Join(t.TempDir(), "both.pem")
	if err := os.WriteFile(out, both, 0o600); err != nil {
		t.Fatal(err)
	}
	return out
}

// trusting returns a TLS configuration with a certificate of ca that trusts ca.
func trusting(t *testing.T, ca *testcert.CA) *tls.Config {
	t.Helper()
	cert, key := ca.Leaf()
	own, err := tls.LoadX509KeyPair(cert, key)
	if err != nil {
		t.Fatal(err)
	}
	pem, err := os.ReadFile(ca.File)
	if err != nil {
		t.Fatal(err)
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(pem)
	return &tls.Config{MinVersion: tls.VersionTLS12, Certificates: []tls.Certificate{own}, RootCAs: pool,
		ClientCAs: pool}
}

// TestBalancer_ReplicasWithTLS checks that replicas with --tls-cert are used, for REST and for
// workers, and that clients of the load balancer need not change.
func TestBalancer_ReplicasWithTLS(t *testing.T) {
	t.Parallel()
	ca := testcert.New(t, "replicas")
	o := BalancerNetwork(t)
	o.tls = trusting(t, ca)
	o.Env = []string{"FRONT_TLS_CA=" + ca.File}
	lb, replicas := startBalancerWith(t, o)
	for _, r := range replicas {
		lb.AwaitState("workers", r.name, "UP")
	}
	for range replicas {
		if a := lb.request(t, http.MethodPost, "/lookup"); a.status != http.StatusOK {
			t.Errorf("lookup: %d %s", a.status, a.body)
		}
	}
	lb.workerAt(t, lb.fleetAddress(0), lb.Ports.Pull)
}

// TestBalancer_ReplicasOfAnotherCA checks that the load balancer does not talk to a replica whose
// certificate the CA did not sign.
func TestBalancer_ReplicasOfAnotherCA(t *testing.T) {
	t.Parallel()
	HAProxy(t)
	o := BalancerNetwork(t)
	o.tls = trusting(t, testcert.New(t, "others"))
	o.Env = []string{"FRONT_TLS_CA=" + testcert.New(t, "replicas").File}
	for i := range o.Replicas {
		startFakeReplica(t, o, i)
	}
	wantNoReplica(t, StartBalancer(t, o))
}

// TestBalancer_TLSEverywhere checks the setting for replicas with --tls-ca: they, and the
// proxy, accept only clients that have a certificate.
func TestBalancer_TLSEverywhere(t *testing.T) {
	t.Parallel()
	ca := testcert.New(t, "replicas")
	o := BalancerNetwork(t)
	o.tls = trusting(t, ca)
	o.tls.ClientAuth = tls.RequireAndVerifyClientCert
	o.Env = []string{"FRONT_TLS_CA=" + ca.File, "FRONT_TLS_CERT=" + pemOf(t, ca, o.Host),
		"FRONT_TLS_CLIENT_CA=" + ca.File}
	lb, _ := startBalancerWith(t, o)

	ask := func(c *tls.Config) (int, error) {
		transport := &http.Transport{TLSClientConfig: c}
		defer transport.CloseIdleConnections()
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet,
			"https://"+lb.Addr(lb.Ports.REST)+"/instances", nil)
		if err != nil {
			return 0, err
		}
		resp, err := (&http.Client{Transport: transport}).Do(req)
		if err != nil {
			return 0, err
		}
		defer resp.Body.Close()
		return resp.StatusCode, nil
	}
	client := trusting(t, ca)
	if status, err := ask(client); err != nil || status != http.StatusOK {
		t.Errorf("with a certificate: %d, %v", status, err)
	}
	client = client.Clone()
	client.Certificates = nil
	if status, err := ask(client); err == nil {
		t.Errorf("without a certificate: answered with %d", status)
	}
}

// TestBalancer_CertificatesOfTheGuide runs the commands in docs/reference/without-init.md that create
// certificates, and checks that they suit both servers and clients.
func TestBalancer_CertificatesOfTheGuide(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("openssl"); err != nil {
		t.Skipf("SKIPPED: openssl is not installed: %v", err)
	}
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	guide, err := os.ReadFile(filepath.Join(root, "docs", "reference", "without-init.md"))
	if err != nil {
		t.Fatal(err)
	}
	commands := regexp.MustCompile("(?m)^openssl req -x509.*\n([^`].*\n)+").Find(guide)
	cmd := exec.Command("sh", "-e")
	cmd.Dir, cmd.Stdin = t.TempDir(), bytes.NewReader(commands)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s\nof the commands:\n%s", err, out, commands)
	}

	authority, err := os.ReadFile(filepath.Join(cmd.Dir, "ca.crt"))
	if err != nil {
		t.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)
	for _, host := range []string{"10.0.0.1", "10.0.0.4"} {
		file := filepath.Join(cmd.Dir, host)
		pair, err := tls.LoadX509KeyPair(file+".crt", file+".key")
		if err != nil {
			t.Fatal(err)
		}
		for _, use := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
			_, err := pair.Leaf.Verify(x509.VerifyOptions{Roots: roots, DNSName: host,
				KeyUsages: []x509.ExtKeyUsage{use}})
			if err != nil {
				t.Errorf("%s: %v", file, err)
			}
		}
	}
}
