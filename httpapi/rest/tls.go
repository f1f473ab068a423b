package rest

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/internal/netutil/certexpiry"
	"github.com/kvctrl/kvctrl/internal/netutil/pemfile"
	"github.com/kvctrl/kvctrl/internal/osutil/reload"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// reloadingTLSConfig returns a TLS configuration that reloads the certificate files when they change,
// or nil if no certificate is configured.
func (s *Server) reloadingTLSConfig() (*tls.Config, error) {
	o := s.Options
	if o.TLSCert == "" {
		return nil, nil
	}
	files, err := reload.New(o.loadTLS, func(err error) {
		s.Logger.Warn("cannot reload the TLS files of the "+s.Name+" port; keeping the previous ones",
			"error", err)
	}, o.TLSCert, o.TLSKey, o.TLSClientCA)
	if err != nil {
		return nil, err
	}
	s.currentTLS = files.Get
	s.tlsError = files.Err
	// A CA file that cannot be read is reported by whatever verifies certificates with it.
	expiry, err := reload.New(s.loadExpiry, func(error) {}, o.TLSCert, o.TLSKey, o.TLSClientCA, o.TLSServerCA)
	s.currentExpiry = expiry.Get
	return &tls.Config{
		MinVersion:         tls.VersionTLS12,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return s.currentTLS(), nil },
	}, err
}

// TLSReloadError returns why the TLS files cannot be loaded, or nil if they are in use or there are none.
func (s *Server) TLSReloadError() error {
	if s.currentTLS == nil {
		return nil
	}
	s.currentTLS() // checks the files
	return s.tlsError()
}

// loadTLS reads the certificate, the key and the optional client CA into a server TLS configuration.
func (o Options) loadTLS() (*tls.Config, error) {
	cert, err := pemfile.LoadKeyPair(o.TLSCert, o.TLSKey)
	if err != nil {
		return nil, fmt.Errorf("%s certificate %s with key %s: %w", o.Name, o.TLSCert, o.TLSKey, err)
	}
	config := &tls.Config{
		Certificates: []tls.Certificate{cert},
		MinVersion:   tls.VersionTLS12,
		NextProtos:   []string{"h2", "http/1.1"},
		// Small first records only help clients that use a partial response, and each takes a system call.
		DynamicRecordSizingDisabled: true,
	}
	if o.TLSClientCA != "" {
		pem, err := pemfile.Read(o.TLSClientCA)
		if err != nil {
			return nil, fmt.Errorf("%s client CA: %w", o.Name, err)
		}
		config.ClientCAs = x509.NewCertPool()
		if !config.ClientCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%s client CA %s: the file contains no certificate", o.Name, o.TLSClientCA)
		}
		config.ClientAuth = tls.RequireAndVerifyClientCert
	}
	return config, nil
}

// loadExpiry returns the expiry of the certificate in use and of the CA files.
func (s *Server) loadExpiry() (certexpiry.Expiry, error) {
	var caFiles [][]byte
	for _, name := range []string{s.TLSClientCA, s.TLSServerCA} {
		if name == "" {
			continue
		}
		pem, err := pemfile.Read(name)
		if err != nil {
			return certexpiry.Expiry{}, err
		}
		caFiles = append(caFiles, pem)
	}
	return certexpiry.Of(s.currentTLS().Certificates[0].Certificate, caFiles...), nil
}

// warnAboutCertificateValidity logs a warning every minute while the server certificate is expired or not yet
// valid. It returns when ctx is canceled.
func (s *Server) warnAboutCertificateValidity(ctx context.Context) {
	for {
		cert := s.currentTLS().Certificates[0].Leaf
		now := time.Now()
		if now.Before(cert.NotBefore) || now.After(cert.NotAfter) {
			s.Logger.Warn("certificate of the "+s.Name+" port has expired or is not yet valid",
				"file", s.TLSCert, "not_before", cert.NotBefore, "not_after", cert.NotAfter,
				"clock", now.UTC().Format(time.RFC3339),
				"hint", "replace the certificate files, or correct this machine's clock")
		}
		if !backoff.Sleep(ctx, time.Minute) {
			return
		}
	}
}

// CertificateEnd returns when the current certificate or one of its CAs expires, or the zero time without TLS.
func (s *Server) CertificateEnd() time.Time { return s.CertificateExpiry().End }

// CertificateExpiry returns the expiry of the current certificate and its CAs, or the zero value without TLS.
func (s *Server) CertificateExpiry() certexpiry.Expiry {
	if s.currentExpiry == nil {
		return certexpiry.Expiry{}
	}
	return s.currentExpiry()
}
