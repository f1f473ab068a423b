package peer

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/netutil/certexpiry"
	"github.com/kvctrl/kvctrl/internal/netutil/pemfile"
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

// Set reports whether any TLS file is configured.
func (t TLS) Set() bool { return t != TLS{} }

// certificates is the content of these files.
type certificates struct {
	cert   tls.Certificate
	ca     *x509.CertPool
	expiry certexpiry.Expiry
}

// usages are the usages that every replica's certificate needs, because a replica
// both dials and accepts connections.
var usages = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}

// loadTLS makes the port use the current files for each connection, if any are named.
func (p *Port) loadTLS(t TLS, log hclog.Logger) error {
	if !t.Set() {
		return nil
	}
	files, err := reload.New(t.read, func(err error) {
		log.Warn("cannot reload the peer TLS files; keeping the previous ones",
			"error", err)
	}, t.Cert, t.Key, t.CA)
	p.tls = files.Get
	p.tlsError = files.Err
	return err
}

// TLSReloadError returns why the TLS files cannot be loaded, or "" if they are in use or there are none.
func (p *Port) TLSReloadError() string {
	if p.tlsError == nil {
		return ""
	}
	p.tls() // checks the files
	if err := p.tlsError(); err != nil {
		return err.Error()
	}
	return ""
}

// read reads the files and checks that other replicas will accept the certificate.
func (t TLS) read() (*certificates, error) {
	c := &certificates{ca: x509.NewCertPool()}
	authorities, err := pemfile.Read(t.CA)
	if err != nil {
		return nil, fmt.Errorf("%w: peer TLS: %w", ErrOptions, err)
	}
	if !c.ca.AppendCertsFromPEM(authorities) {
		return nil, fmt.Errorf("%w: peer TLS: %q contains no PEM certificate", ErrOptions, t.CA)
	}
	c.cert, err = pemfile.LoadKeyPair(t.Cert, t.Key)
	if err != nil {
		return nil, fmt.Errorf("%w: peer TLS: certificate %q with key %q: %w", ErrOptions, t.Cert, t.Key, err)
	}
	chain, err := x509.ParseCertificates(slices.Concat(c.cert.Certificate...))
	if err != nil {
		return nil, fmt.Errorf("%w: peer TLS: certificate %q: %w", ErrOptions, t.Cert, err)
	}
	if err := c.verify(chain, time.Now()); err != nil {
		// Check the validity period first, because it can cause other verification errors. The CA's certificate may be
		// newer.
		then := c.verify(chain, chain[0].NotBefore)
		isOtherwiseValid := then == nil || isValidityError(then)
		if isValidityError(err) && isOtherwiseValid {
			err = errors.Join(errNotValidNow, err)
		}
		return nil, fmt.Errorf("%w: peer TLS: certificate %q would be rejected by the other replicas: %w",
			ErrOptions, t.Cert, err)
	}
	c.expiry = certexpiry.Of(c.cert.Certificate, authorities)
	return c, nil
}

// errNotValidNow means that a certificate's only problem is its validity period.
var errNotValidNow = errors.New("the certificate has expired or is not yet valid")

// isValidityError reports whether an x509 error is about a certificate's validity period.
func isValidityError(err error) bool {
	invalid, ok := errors.AsType[x509.CertificateInvalidError](err)
	return ok && invalid.Reason == x509.Expired
}

// Await blocks while the certificate has expired or is not yet valid, until the clock or the files change. Machines can
// start before their clocks are set, and a late renewal should not require a restart. waiting is true during the wait.
func (t TLS) Await(ctx context.Context, waiting *atomic.Bool, log hclog.Logger) error {
	defer waiting.Store(false)
	for said := (time.Time{}); t.Set(); {
		_, err := t.read()
		isWorthWaiting := errors.Is(err, errNotValidNow) || waiting.Load() // later, a pair may be half written
		if err == nil || !isWorthWaiting {
			return err
		}
		waiting.Store(true)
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

// config returns the TLS configuration for both ends of a connection. The server's certificate must be valid for the
// host of the dialed address.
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

// CertificateExpiry returns the expiry of the certificate in use and its CAs, or the zero value without TLS.
func (p *Port) CertificateExpiry() certexpiry.Expiry {
	if p.tls == nil {
		return certexpiry.Expiry{}
	}
	return p.tls().expiry
}
