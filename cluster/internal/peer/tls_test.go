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

	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

// leaf makes a certificate for 127.0.0.1, changed by tune.
func leaf(ca *testcert.CA, tune ...func(*x509.Certificate)) TLS {
	cert, key := ca.Leaf(tune...)
	return TLS{Cert: cert, Key: key, CA: ca.File}
}

func usage(u ...x509.ExtKeyUsage) func(*x509.Certificate) {
	return func(c *x509.Certificate) { c.ExtKeyUsage = u }
}

// unchecked reads a certificate that read would refuse.
func unchecked(t *testing.T, files TLS, ca *x509.CertPool) *certificates {
	t.Helper()
	cert, err := tls.LoadX509KeyPair(files.Cert, files.Key)
	if err != nil {
		t.Fatal(err)
	}
	return &certificates{cert: cert, ca: ca}
}

// with gives a port these certificates.
func with(c *certificates) func(*Port) {
	return func(p *Port) { p.tls = func() *certificates { return c } }
}

// Who shows another certificate than a replica's own kind is refused, whichever end it
// is at.
func TestTLS_Refused(t *testing.T) {
	ca, other := testcert.New(t, "peers"), testcert.New(t, "others")
	good, err := leaf(ca).read()
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		name   string
		tls    *certificates
		dials  bool // may it dial; it may not be dialled anyway
		dialed bool
	}{
		{"good", good, true, true},
		{"client only", unchecked(t, leaf(ca, usage(x509.ExtKeyUsageClientAuth)), good.ca), false, false},
		{"server only", unchecked(t, leaf(ca, usage(x509.ExtKeyUsageServerAuth)), good.ca), false, false},
		{"for code signing", unchecked(t, leaf(ca, usage(x509.ExtKeyUsageCodeSigning)), good.ca), false, false},
		{"of another CA", unchecked(t, leaf(other), good.ca), false, false},
		{"expired", unchecked(t, leaf(ca, func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) }),
			good.ca), false, false},
		{"for another address", unchecked(t, leaf(ca, func(c *x509.Certificate) {
			c.IPAddresses = []net.IP{net.IPv4(10, 0, 0, 1)}
		}), good.ca), true, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			p := startPort(t, Config{}, "n1", "c", with(good))
			q := startPort(t, Config{}, "n2", "c", with(c.tls))
			for _, try := range []struct {
				what     string
				from, to testPort
				want     bool
			}{{"dials", q, p, c.dials}, {"is dialled", p, q, c.dialed}} {
				open, err := try.from.dial(ctxFor(t, patience), streamRaft, Target{"", try.to.Addr().String()})
				if (err == nil) != try.want {
					t.Errorf("%s: %v, want it let in: %v", try.what, err, try.want)
				}
				if err == nil {
					if v := open.(*conn).Conn.(*tls.Conn).ConnectionState().Version; v < tls.VersionTLS12 {
						t.Errorf("TLS version %x", v)
					}
					open.Close()
				}
			}
		})
	}
	// An old version is not spoken.
	p := startPort(t, Config{}, "n1", "c", with(good))
	old := good.config(p.Addr().String())
	old.MinVersion, old.MaxVersion = tls.VersionTLS10, tls.VersionTLS11
	if conn, err := tls.Dial("tcp", p.Addr().String(), old); err == nil {
		conn.Close()
		t.Error("TLS 1.1 was spoken")
	} else if !strings.Contains(err.Error(), "protocol version") {
		t.Errorf("TLS 1.1: %v, want it refused for the version", err)
	}
}

// Certificates of another authority take the place of the old ones without a restart.
func TestTLS_Renewed(t *testing.T) {
	ca, next := testcert.New(t, "before"), testcert.New(t, "after")
	var files [2]TLS
	var ports [2]testPort
	clock := time.Now()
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
		clock = clock.Add(time.Second) // the file system's own may tick too slowly
		if err := errors.Join(os.WriteFile(to, all, 0o600), os.Chtimes(to, clock, clock)); err != nil {
			t.Fatal(err)
		}
	}
	for i := range files {
		files[i] = leaf(ca)
		files[i].CA = filepath.Join(t.TempDir(), "ca")
		write(files[i].CA, ca.File)
		ports[i] = startPort(t, Config{TLS: files[i]}, fmt.Sprint("n", i), "c")
	}
	for _, step := range []struct {
		name   string
		change func(f TLS)
		signer string
	}{
		{"as at the start", func(TLS) {}, "before"},
		{"both authorities", func(f TLS) { write(f.CA, ca.File, next.File) }, "before"},
		{"half a pair", func(f TLS) { write(f.Key, leaf(ca).Key) }, "before"},
		{"new certificates", func(f TLS) {
			renewed := leaf(next)
			write(f.Cert, renewed.Cert)
			write(f.Key, renewed.Key)
		}, "after"},
		{"the new authority alone", func(f TLS) { write(f.CA, next.File) }, "after"},
	} {
		for _, f := range files {
			step.change(f)
		}
		for i, p := range ports {
			open, err := p.dial(ctxFor(t, patience), streamRaft, ports[1-i].target())
			if err != nil {
				t.Fatalf("%s: %v", step.name, err)
			}
			state := open.(*conn).Conn.(*tls.Conn).ConnectionState()
			if signer := state.PeerCertificates[0].Issuer.CommonName; signer != step.signer {
				t.Errorf("%s: a certificate of %q is shown, want one of %q", step.name, signer, step.signer)
			}
			open.Close()
		}
	}
}
