package cli

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/internal/netutil/pemfile"
	"github.com/kvctrl/kvctrl/internal/osutil/reload"
)

// This file configures TLS for REST clients, and explains TLS errors.

// tlsFiles has the paths of a REST client's PEM files. An empty path means that the file is not used.
type tlsFiles struct {
	caFile   string // CAs for verifying servers, which replace the system CAs
	certFile string // client certificate for mutual TLS
	keyFile  string // private key of the client certificate
}

// addFlags adds --cacert, --cert and --key. Their defaults come from the environment.
func (f *tlsFiles) addFlags(fs *pflag.FlagSet) {
	fs.StringVar(&f.caFile, "cacert", os.Getenv("KVCTRL_CACERT"),
		"CA file for verifying the replicas' certificates, instead of the system CAs (env KVCTRL_CACERT)")
	fs.StringVar(&f.certFile, "cert", os.Getenv("KVCTRL_CERT"),
		"client certificate file, for replicas that require mutual TLS (env KVCTRL_CERT)")
	fs.StringVar(&f.keyFile, "key", os.Getenv("KVCTRL_KEY"), "private key file for --cert (env KVCTRL_KEY)")
}

// loadConfig reads the files and returns a TLS client configuration. The client certificate is read again for every
// handshake, because a long-running relay outlives its certificate.
func (f tlsFiles) loadConfig() (*tls.Config, error) {
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if f.caFile != "" {
		config.RootCAs = x509.NewCertPool()
		if err := addCAFile(config.RootCAs, f.caFile); err != nil {
			return nil, err
		}
	}
	if (f.certFile == "") != (f.keyFile == "") {
		return nil, fmt.Errorf("a certificate and its key must be set together, got certificate %q and key %q",
			f.certFile, f.keyFile)
	}
	if f.certFile == "" {
		return config, nil
	}
	initial, err := pemfile.LoadKeyPair(f.certFile, f.keyFile)
	if err != nil {
		return nil, fmt.Errorf("certificate %s with key %s: %w", f.certFile, f.keyFile, err)
	}
	config.Certificates = []tls.Certificate{initial}
	config.GetClientCertificate = func(info *tls.CertificateRequestInfo) (*tls.Certificate, error) {
		current, err := pemfile.LoadKeyPair(f.certFile, f.keyFile)
		if err != nil {
			current = initial
		}
		if info.SupportsCertificate(&current) != nil {
			return new(tls.Certificate), nil // An empty value sends no certificate.
		}
		return &current, nil
	}
	return config, nil
}

// watch is like loadConfig, but returns a function that loads the files again after they have changed. If that fails,
// it calls failed and keeps the previous configuration.
func (f tlsFiles) watch(failed func(error)) (current func() *tls.Config, err error) {
	config, err := reload.New(f.loadConfig, failed, f.caFile, f.certFile, f.keyFile)
	if err != nil {
		return nil, err
	}
	config.Interval = time.Second
	return config.Get, nil
}

// addCAFile adds the certificates of a PEM file to pool. It fails if the file has no certificate.
func addCAFile(pool *x509.CertPool, file string) error {
	pem, err := pemfile.Read(file)
	if err != nil {
		return fmt.Errorf("cannot read the CA file: %w", err)
	}
	if !pool.AppendCertsFromPEM(pem) {
		return fmt.Errorf("CA file %s contains no certificate", file)
	}
	return nil
}

// isPlaintextToTLS reports whether err is the response of a TLS listener to a plain HTTP request.
func isPlaintextToTLS(err error) bool {
	return strings.Contains(strings.ToLower(err.Error()), "client sent an http request to an https server")
}

// isTLSToPlaintext reports whether err is the result of a TLS handshake with a plain HTTP listener.
func isTLSToPlaintext(err error) bool {
	return strings.Contains(strings.ToLower(err.Error()), "server gave http response to https client")
}

// tlsAdvice returns advice for a TLS error, or "" for any other error. The advice names the flags that set the server's
// address (addrFlag), the server's CA (caFlag), and the client certificate (certFlags).
func tlsAdvice(err error, addrFlag, caFlag, certFlags string) string {
	// Most TLS errors have no exported type, so they are recognized by their text.
	mentions := func(text string) bool { return strings.Contains(strings.ToLower(err.Error()), text) }
	switch {
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return "Pass the CA that signed the server's certificate with " + caFlag + "."
	case mentions("tls: certificate required"), mentions("tls: bad certificate"):
		return "The server requires a client certificate (--tls-ca). Pass one with " + certFlags + "."
	case isTLSToPlaintext(err):
		return "The server does not use TLS. Use http:// in " + addrFlag + "."
	case isPlaintextToTLS(err):
		return "The server uses TLS. Use https:// in " + addrFlag + "."
	}
	return ""
}
