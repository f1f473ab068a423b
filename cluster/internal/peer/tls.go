package peer

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/osutil/reload"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// TLS names the PEM files for mutual TLS on the peer port: all three or none.
//
// Both sides must present a certificate from the CA that is valid for servers and for
// clients, so a certificate that the CA issued to an ordinary client is not accepted. The
// certificate must contain the name or address that is dialled. Changed files are read
// again; open connections stay open.
type TLS struct {
	Cert, Key, CA string
}

// Set reports whether files are named.
func (t TLS) Set() bool { return t != TLS{} }

// certificates is the content of these files.
type certificates struct {
	cert tls.Certificate
	ca   *x509.CertPool
}

// usages are the usages that every replica's certificate needs, because a replica
// both dials and accepts connections.
var usages = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}

// load returns a function that provides the current files for each connection, or
// nil if no files are named.
func (t TLS) load(log hclog.Logger) (func() *certificates, error) {
	if !t.Set() {
		return nil, nil
	}
	files, err := reload.New(t.read, func(err error) {
		log.Warn("cannot reload the peer TLS files; keeping the previous ones",
			"error", err)
	}, t.Cert, t.Key, t.CA)
	return files.Get, err
}

// read reads the files and checks that other replicas will accept the certificate.
func (t TLS) read() (*certificates, error) {
	c := &certificates{ca: x509.NewCertPool()}
	authorities, err := os.ReadFile(t.CA)
	if err != nil {
		return nil, fmt.Errorf("%w: peer TLS: %w", ErrOptions, err)
	}
	if !c.ca.AppendCertsFromPEM(authorities) {
		return nil, fmt.Errorf("%w: peer TLS: %q contains no PEM certificate", ErrOptions, t.CA)
	}
	if c.cert, err = tls.LoadX509KeyPair(t.Cert, t.Key); err != nil {
		return nil, fmt.Errorf("%w: peer TLS: certificate %q with key %q: %w", ErrOptions, t.Cert, t.Key, err)
	}
	chain, err := x509.ParseCertificates(slices.Concat(c.cert.Certificate...))
	if err != nil {
		return nil, fmt.Errorf("%w: peer TLS: certificate %q: %w", ErrOptions, t.Cert, err)
	}
	if err := c.verify(chain, time.Now()); err != nil {
		// Dates are looked at first: what else is wrong would show when it was issued. The CA's own may be newer.
		if then := c.verify(chain, chain[0].NotBefore); outsideDates(err) && (then == nil || outsideDates(then)) {
			err = errors.Join(errDates, err)
		}
		return nil, fmt.Errorf("%w: peer TLS: certificate %q would be rejected by the other replicas: %w",
			ErrOptions, t.Cert, err)
	}
	return c, nil
}

// errDates says that the clock is all that is wrong with a certificate.
var errDates = errors.New("the certificate has expired or is not yet valid")

// outsideDates reports whether an error of x509 is about the dates of a certificate.
func outsideDates(err error) bool {
	invalid, ok := errors.AsType[x509.CertificateInvalidError](err)
	return ok && invalid.Reason == x509.Expired
}

// Await waits for better files, or for the clock, if the certificate is outside its dates: machines may
// start before their clocks are set, and whoever renews a certificate late should not have to start
// replicas, too. waits is set meanwhile.
func (t TLS) Await(ctx context.Context, waits *atomic.Bool, log hclog.Logger) error {
	defer waits.Store(false)
	for said := (time.Time{}); t.Set(); {
		_, err := t.read()
		if err == nil || !errors.Is(err, errDates) && !waits.Load() { // later, a pair may be half written
			return err
		}
		waits.Store(true)
		if now := time.Now(); now.Sub(said) >= time.Minute {
			said = now
			log.Warn("waiting for a valid peer certificate", "clock", now.UTC().Format(time.RFC3339), "error", err,
				"hint", "replace the certificate files, or correct this machine's clock")
		}
		if !backoff.Sleep(ctx, time.Second) {
			return ctx.Err()
		}
	}
	return nil
}

// verify checks a chain against the CA at a time, separately for each usage, because VerifyOptions
// accepts a chain that is valid for any one of several usages.
func (t *certificates) verify(chain []*x509.Certificate, at time.Time) error {
	if len(chain) == 0 {
		return errors.New("no certificate was presented")
	}
	o := x509.VerifyOptions{Roots: t.ca, Intermediates: x509.NewCertPool(), CurrentTime: at}
	for _, c := range chain[1:] {
		o.Intermediates.AddCert(c)
	}
	for _, usage := range usages {
		o.KeyUsages = []x509.ExtKeyUsage{usage}
		if _, err := chain[0].Verify(o); err != nil {
			return fmt.Errorf("certificate of %q: %w; a replica's certificate must be issued by the peer CA for both "+
				"server and client use (serverAuth and clientAuth)", chain[0].Subject.CommonName, err)
		}
	}
	return nil
}

// config returns the configuration for both ends of a connection. The certificate of the one that is
// dialled must contain the host of its address.
func (t *certificates) config(dialled string) *tls.Config {
	host, _, _ := net.SplitHostPort(dialled)
	return &tls.Config{
		MinVersion:   tls.VersionTLS12,
		Certificates: []tls.Certificate{t.cert},
		ClientAuth:   tls.RequireAndVerifyClientCert,
		ClientCAs:    t.ca,
		RootCAs:      t.ca,
		ServerName:   host,
		// Also called for resumed sessions.
		VerifyConnection: func(s tls.ConnectionState) error { return t.verify(s.PeerCertificates, time.Now()) },
	}
}

// CertificateEnd returns the time at which the certificate in use expires, zero without TLS.
func (p *Port) CertificateEnd() time.Time {
	if p.tls == nil {
		return time.Time{}
	}
	return p.tls().cert.Leaf.NotAfter
}
