package e2e

import (
	"crypto/tls"
	"crypto/x509"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

// security is the TLS and authentication that kvctrld init sets up. A nil *security means plaintext without tokens.
type security struct {
	replicaEnv, agentEnv []string
	tls                  *tls.Config
}

const securedAPIKey = "the-api-key-of-the-mp-servers"

func newSecurity(t testing.TB) *security {
	t.Helper()
	dir, ca := t.TempDir(), testcert.New(t, "cluster")
	cert, key := ca.Leaf()
	apiKeyFile, tokenFile := filepath.Join(dir, "api.key"), filepath.Join(dir, "replica.token")
	for path, secret := range map[string]string{apiKeyFile: securedAPIKey, tokenFile: "read"} {
		if err := os.WriteFile(path, []byte(secret), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	roots := x509.NewCertPool()
	if pem, err := os.ReadFile(ca.File); err != nil || !roots.AppendCertsFromPEM(pem) {
		t.Fatalf("cannot read the CA: %v", err)
	}
	return &security{
		replicaEnv: []string{
			"KVCTRL_AUTH_FILE=" + apidoc.AuthFile(t), "KVCTRL_TOKEN_FILE=" + tokenFile,
			"KVCTRL_API_KEY_FILE=" + apiKeyFile,
			"KVCTRL_TLS_CERT=" + cert, "KVCTRL_TLS_KEY=" + key, "KVCTRL_JOIN_CA=" + ca.File,
			"KVCTRL_PEER_TLS_CERT=" + cert, "KVCTRL_PEER_TLS_KEY=" + key, "KVCTRL_PEER_TLS_CA=" + ca.File,
		},
		agentEnv: []string{"KVCTRL_CACERT=" + ca.File, "KVCTRL_API_KEY_FILE=" + apiKeyFile},
		tls:      &tls.Config{RootCAs: roots},
	}
}

func (s *security) scheme() string {
	if s == nil {
		return "http"
	}
	return "https"
}

// client returns a client that trusts the CA and sends an admin's token.
func (s *security) client(timeout time.Duration, transport *http.Transport) *http.Client {
	if s == nil {
		return &http.Client{Timeout: timeout, Transport: transport}
	}
	transport.TLSClientConfig = s.tls.Clone()
	return &http.Client{Timeout: timeout, Transport: adminTransport{transport}}
}

type adminTransport struct{ *http.Transport }

func (t adminTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	req = req.Clone(req.Context())
	req.Header.Set("Authorization", "Bearer admin")
	return t.Transport.RoundTrip(req)
}
