package httpapi

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

func TestServer_TLS(t *testing.T) {
	ca := testcert.New(t, "test")
	cert, key := ca.Leaf()
	r := newRig(t, func(o *Options) { o.TLSCert, o.TLSKey, o.TLSClientCA = cert, key, ca.File })
	_, _ = r.serve()
	pemBytes, err := os.ReadFile(ca.File)
	if err != nil {
		t.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pemBytes)
	own, err := tls.LoadX509KeyPair(cert, key)
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		name string
		with []tls.Certificate
		ok   bool
	}{{"with a client certificate", []tls.Certificate{own}, true}, {"without", nil, false}} {
		transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots, Certificates: c.with},
			ForceAttemptHTTP2: true}
		client := &http.Client{Transport: transport, Timeout: time.Minute}
		// by way of a 307
		resp, err := client.Post("https://"+r.s.Addr()+"/lookup/", "application/json",
			strings.NewReader(`{"tokens":[1]}`))
		if err == nil {
			code, body := read(t, resp, nil)
			if !c.ok || code != 200 || resp.ProtoMajor != 2 {
				t.Errorf("%s: %d %s over HTTP/%d", c.name, code, body, resp.ProtoMajor)
			}
		} else if c.ok {
			t.Errorf("%s: %v", c.name, err)
		}
		transport.CloseIdleConnections()
	}
}

// A renewed certificate is used for the next client, without a restart. If only one of the
// two files has changed, the old pair stays in use.
func TestServer_TLSRenewed(t *testing.T) {
	ca := testcert.New(t, "test")
	cert, key := ca.Leaf()
	r := newRig(t, func(o *Options) { o.TLSCert, o.TLSKey = cert, key })
	_, _ = r.serve()
	shown := func() *x509.Certificate {
		t.Helper()
		conn, err := tls.Dial("tcp", r.s.Addr(), &tls.Config{InsecureSkipVerify: true})
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		return conn.ConnectionState().PeerCertificates[0]
	}
	before := shown()
	line := fmt.Sprintf("kvctrl_certificate_end_seconds{port=\"rest\"} %v\n", float64(before.NotAfter.Unix()))
	if !strings.Contains(r.get("/metrics").Body.String(), line) {
		t.Errorf("no %q in the metrics", line)
	}
	newCert, newKey := ca.Leaf(func(c *x509.Certificate) { c.Subject.CommonName = "renewed" })
	replace(t, newCert, cert)
	if !shown().Equal(before) {
		t.Error("a certificate without its key is shown")
	}
	replace(t, newKey, key)
	if now := shown(); now.Subject.CommonName != "renewed" {
		t.Errorf("%q is shown, want the renewed one", now.Subject)
	}
}

// replace copies one file over another, and sets a new modification time.
func replace(t *testing.T, from, to string) {
	t.Helper()
	b, err := os.ReadFile(from)
	later := time.Now().Add(time.Minute)
	if err := errors.Join(err, os.WriteFile(to, b, 0o600), os.Chtimes(to, later, later)); err != nil {
		t.Fatal(err)
	}
}

// A replica whose certificate clients refuse says so when it starts.
func TestTLS_Dates(t *testing.T) {
	for name, dates := range map[string]func(*x509.Certificate){
		"expired":       func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) },
		"not yet valid": func(c *x509.Certificate) { c.NotBefore = time.Now().Add(time.Hour) },
		"valid":         func(*x509.Certificate) {},
	} {
		var log bytes.Buffer
		r := newRig(t, func(o *Options) {
			o.TLSCert, o.TLSKey = testcert.New(t, "test").Leaf(dates)
			o.Logger = hclog.New(&hclog.LoggerOptions{Output: &log})
		})
		_, stop := r.serve()
		stop()
		said := strings.Contains(log.String(), "certificate of the REST port has expired or is not yet valid")
		if said != (name != "valid") {
			t.Errorf("%s: %s", name, &log)
		}
	}
}

func TestTLS_ExpiryFollowsTheCAFile(t *testing.T) {
	ca, inAMonth := testcert.New(t, "test"), time.Now().AddDate(0, 1, 0)
	r := newRig(t, func(o *Options) {
		o.TLSCert, o.TLSKey = ca.Leaf(func(c *x509.Certificate) { c.NotAfter = inAMonth })
		o.TLSServerCA = ca.File
	})
	_, _ = r.serve()
	check := func(want string) {
		t.Helper()
		if e := r.s.CertificateExpiry(); time.Until(e.End) > time.Hour || e.Warning.CA != want {
			t.Errorf("got %+v, want the expiry of %s, within an hour", e, want)
		}
	}
	check("CN=test")
	replace(t, testcert.New(t, "next").File, ca.File)
	check("CN=next")
}
