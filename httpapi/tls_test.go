package httpapi

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

func TestServer_TLS(t *testing.T) {
	ca := testcert.New(t, "test")
	cert, key := ca.Leaf()
	r := newRig(t, func(o *Options) { o.TLSCert, o.TLSKey, o.TLSClientCA = cert, key, ca.File })
	_, _ = r.serve()
	pemBytes, err := os.ReadFile(ca.File)
	testutil.Must(t, err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pemBytes)
	own, err := tls.LoadX509KeyPair(cert, key)
	testutil.Must(t, err)
	for _, tt := range []struct {
		name  string
		certs []tls.Certificate
	}{{"with a client certificate", []tls.Certificate{own}}, {"without a client certificate", nil}} {
		t.Run(tt.name, func(t *testing.T) {
			transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots, Certificates: tt.certs},
				ForceAttemptHTTP2: true}
			defer transport.CloseIdleConnections()
			client := &http.Client{Transport: transport, Timeout: time.Minute}
			// The trailing slash causes a redirect, which must keep the scheme.
			resp, err := client.Post("https://"+r.s.Addr()+"/lookup/", "application/json",
				strings.NewReader(`{"tokens":[1]}`))
			if tt.certs != nil {
				wantHTTPResponse(t, resp, err, 200)
				wantEqual(t, "HTTP version", resp.ProtoMajor, 2)
			} else if err == nil {
				resp.Body.Close()
				t.Errorf("got status %d, want a failed handshake", resp.StatusCode)
			}
		})
	}
}

// A renewed certificate is used for the next client, without a restart. If only one of the
// two files has changed, the old pair stays in use.
func TestServer_TLSRenewed(t *testing.T) {
	ca := testcert.New(t, "test")
	cert, key := ca.Leaf()
	r := newRig(t, func(o *Options) { o.TLSCert, o.TLSKey = cert, key })
	_, _ = r.serve()
	served := func() *x509.Certificate {
		t.Helper()
		conn, err := tls.Dial("tcp", r.s.Addr(), &tls.Config{InsecureSkipVerify: true})
		testutil.Must(t, err)
		defer conn.Close()
		return conn.ConnectionState().PeerCertificates[0]
	}
	before := served()
	wantMetrics(t, r, fmt.Sprint(`kvctrl_certificate_end_seconds{port="rest"} `, float64(before.NotAfter.Unix())))
	newCert, newKey := ca.Leaf(func(c *x509.Certificate) { c.Subject.CommonName = "renewed" })
	replace(t, newCert, cert)
	if !served().Equal(before) {
		t.Error("got the new certificate before its key was installed, want the old one")
	}
	isReported := func() bool {
		return slices.ContainsFunc(r.s.FullStatus(t.Context()).Problems,
			func(p problem.Problem) bool { return p.Code == "reload_failing" })
	}
	wantEqual(t, "the mismatch is reported", isReported(), true)
	replace(t, newKey, key)
	wantEqual(t, "the mismatch is reported after its end", isReported(), false)
	wantEqual(t, "certificate's name", served().Subject.CommonName, "renewed")
}

// replace copies one file over another, and sets a new modification time.
func replace(t *testing.T, from, to string) {
	t.Helper()
	b, err := os.ReadFile(from)
	later := time.Now().Add(time.Minute)
	testutil.Must(t, errors.Join(err, os.WriteFile(to, b, 0o600), os.Chtimes(to, later, later)))
}

func TestTLS_WarnsOfInvalidDatesAtStartup(t *testing.T) {
	for name, dates := range map[string]func(*x509.Certificate){
		"expired":       func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) },
		"not yet valid": func(c *x509.Certificate) { c.NotBefore = time.Now().Add(time.Hour) },
		"valid":         func(*x509.Certificate) {},
	} {
		t.Run(name, func(t *testing.T) {
			var log bytes.Buffer
			r := newRig(t, func(o *Options) {
				o.TLSCert, o.TLSKey = testcert.New(t, "test").Leaf(dates)
				o.Logger = hclog.New(&hclog.LoggerOptions{Output: &log})
			})
			_, stop := r.serve()
			stop()
			warned := strings.Contains(log.String(), "certificate of the REST port has expired or is not yet valid")
			if want := name != "valid"; warned != want {
				t.Errorf("got the log %q, want a warning: %t", &log, want)
			}
		})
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
