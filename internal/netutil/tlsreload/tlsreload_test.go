package tlsreload

import (
	"crypto/tls"
	"crypto/x509"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestTransport_FollowsTheTrustedCAs(t *testing.T) {
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	defer server.Close()
	trusting, distrusting := &tls.Config{RootCAs: x509.NewCertPool()}, &tls.Config{RootCAs: x509.NewCertPool()}
	trusting.RootCAs.AddCert(server.Certificate())

	var current *tls.Config
	client := &http.Client{Transport: NewTransport(&http.Transport{}, func() *tls.Config { return current })}
	defer client.CloseIdleConnections()
	// The last request must not reuse the connection of the one before it.
	for i, config := range []*tls.Config{distrusting, trusting, distrusting} {
		current = config
		resp, err := client.Get(server.URL)
		if err == nil {
			resp.Body.Close()
		}
		if (err == nil) != (config == trusting) {
			t.Errorf("request %d: got the error %v", i, err)
		}
	}
}
