package peer

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

// issueCert issues a certificate for 127.0.0.1. tune can change its template.
func issueCert(ca *testcert.CA, tune ...func(*x509.Certificate)) TLS {
	cert, key := ca.Leaf(tune...)
	return TLS{Cert: cert, Key: key, CA: ca.File}
}

func usage(u ...x509.ExtKeyUsage) func(*x509.Certificate) {
	return func(c *x509.Certificate) { c.ExtKeyUsage = u }
}

// loadUnverified loads a certificate without the checks of TLS.read.
func loadUnverified(t *testing.T, files TLS, ca *x509.CertPool) *certificates {
	t.Helper()
	cert, err := tls.LoadX509KeyPair(files.Cert, files.Key)
	if err != nil {
		t.Fatal(err)
	}
	return &certificates{cert: cert, ca: ca}
}

// withCerts is a setup function that sets a port's certificates.
func withCerts(c *certificates) func(*Port) {
	return func(p *Port) { p.tls = func() *certificates { return c } }
}

// TestTLS_VerifiesBothSides tests that a peer's certificate must be current, signed by the CA, and valid for both
// client and server use. A server's must also match its address.
func TestTLS_VerifiesBothSides(t *testing.T) {
	ca, other := testcert.New(t, "peers"), testcert.New(t, "others")
	good, err := issueCert(ca).read()
	if err != nil {
		t.Fatal(err)
	}
	trustingCA := func(files TLS) *certificates { return loadUnverified(t, files, good.ca) }
	expired := func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) }
	otherAddress := func(c *x509.Certificate) { c.IPAddresses = []net.IP{net.IPv4(10, 0, 0, 1)} }
	for _, tt := range []struct {
		name         string
		tls          *certificates
		wantAsClient bool // whether the certificate is accepted in this role
		wantAsServer bool
	}{
		{name: "good", tls: good, wantAsClient: true, wantAsServer: true},
		{name: "client only", tls: trustingCA(issueCert(ca, usage(x509.ExtKeyUsageClientAuth)))},
		{name: "server only", tls: trustingCA(issueCert(ca, usage(x509.ExtKeyUsageServerAuth)))},
		{name: "for code signing", tls: trustingCA(issueCert(ca, usage(x509.ExtKeyUsageCodeSigning)))},
		{name: "of another CA", tls: trustingCA(issueCert(other))},
		{name: "expired", tls: trustingCA(issueCert(ca, expired))},
		{name: "for another address", tls: trustingCA(issueCert(ca, otherAddress)), wantAsClient: true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			valid := startPort(t, Config{}, "n1", "c", withCerts(good))
			tested := startPort(t, Config{}, "n2", "c", withCerts(tt.tls))
			for _, try := range []struct {
				what     string
				from, to testPort
				want     bool
			}{
				{what: "as client", from: tested, to: valid, want: tt.wantAsClient},
				{what: "as server", from: valid, to: tested, want: tt.wantAsServer},
			} {
				opened, err := try.from.dial(testContext(t), streamRaft, Target{"", try.to.Addr().String()})
				if (err == nil) != try.want {
					t.Errorf("%s: got %v, want success: %t", try.what, err, try.want)
				}
				if err == nil {
					if v := opened.(*conn).Conn.(*tls.Conn).ConnectionState().Version; v < tls.VersionTLS12 {
						t.Errorf("got TLS version %x, want at least 1.2", v)
					}
					opened.Close()
				}
			}
		})
	}
	// Versions before TLS 1.2 are refused.
	p := startPort(t, Config{}, "n1", "c", withCerts(good))
	old := good.config(p.Addr().String())
	old.MinVersion, old.MaxVersion = tls.VersionTLS10, tls.VersionTLS11
	if conn, err := tls.Dial("tcp", p.Addr().String(), old); err == nil {
		conn.Close()
		t.Error("TLS 1.1: got success, want an error")
	} else if !strings.Contains(err.Error(), "protocol version") {
		t.Errorf("TLS 1.1: got %v, want a protocol version error", err)
	}
}

// TestTLS_RotatesWithoutRestart tests that connections keep working through each step of a CA rotation, and that a
// mismatched key is ignored.
func TestTLS_RotatesWithoutRestart(t *testing.T) {
	ca, next := testcert.New(t, "before"), testcert.New(t, "after")
	var files [2]TLS
	var ports [2]testPort
	clock := time.Now()
	// write concatenates files into another, and advances its modification time.
	write := func(to string, from ...string) {
		t.Helper()
		var all []byte
		for _, name := range from {
			b, err := os.ReadFile(name)
			if err != nil {
				t.Fatal(err)
			}
			all = append(all, b...)
		}
		clock = clock.Add(time.Second) // The file system's timestamps may be too coarse.
		if err := errors.Join(os.WriteFile(to, all, 0o600), os.Chtimes(to, clock, clock)); err != nil {
			t.Fatal(err)
		}
	}
	for i := range files {
		files[i] = issueCert(ca)
		files[i].CA = filepath.Join(testutil.MemoryDir(t), "ca")
		write(files[i].CA, ca.File)
		ports[i] = startPort(t, Config{TLS: files[i]}, fmt.Sprint("n", i), "c")
	}
	for _, step := range []struct {
		name   string
		change func(f TLS)
		signer string
	}{
		{"initial files", func(TLS) {}, "before"},
		{"both authorities", func(f TLS) { write(f.CA, ca.File, next.File) }, "before"},
		{"mismatched key", func(f TLS) { write(f.Key, issueCert(ca).Key) }, "before"},
		{"new certificates", func(f TLS) {
			renewed := issueCert(next)
			write(f.Cert, renewed.Cert)
			write(f.Key, renewed.Key)
		}, "after"},
		{"the new authority alone", func(f TLS) { write(f.CA, next.File) }, "after"},
	} {
		for _, f := range files {
			step.change(f)
		}
		for i, p := range ports {
			open, err := p.dial(testContext(t), streamRaft, ports[1-i].target())
			if err != nil {
				t.Fatalf("%s: got %v, want a connection", step.name, err)
			}
			state := open.(*conn).Conn.(*tls.Conn).ConnectionState()
			if signer := state.PeerCertificates[0].Issuer.CommonName; signer != step.signer {
				t.Errorf("%s: got issuer %q, want %q", step.name, signer, step.signer)
			}
			open.Close()
		}
	}
}
