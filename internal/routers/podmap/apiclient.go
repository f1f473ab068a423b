package podmap

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/netutil/pemfile"
	"github.com/kvctrl/kvctrl/internal/osutil/textfile"
)

const (
	// defaultServiceAccountDir is the directory in which Kubernetes mounts a pod's token, CA certificate and namespace.
	defaultServiceAccountDir = "/var/run/secrets/kubernetes.io/serviceaccount/"

	// The timeouts for the phases of a request to the API server.
	dialTimeout           = 10 * time.Second
	tlsHandshakeTimeout   = 10 * time.Second
	responseHeaderTimeout = 30 * time.Second

	// maxErrorBodyBytes limits how much of an error response is read.
	maxErrorBodyBytes = 64 << 10
)

// dialFunc opens a network connection, like net.Dialer.DialContext.
type dialFunc func(ctx context.Context, network, addr string) (net.Conn, error)

// apiClient is a minimal Kubernetes API client, which can only list and watch pods.
type apiClient struct {
	podsURL   string // URL of the pods collection of one namespace, or of all namespaces
	tokenFile string // file with the bearer token, or "" to send no token
	caFile    string // file with the trusted CA certificates, or "" to use the system's
	dial      dialFunc
}

// newAPIClient returns a client for the API server and namespace of a discovery entry. If the entry does not name them,
// the client uses the in-cluster configuration of the pod in which kvctrld runs.
func newAPIClient(config discoveryConfig, o Options) (apiClient, error) {
	client := apiClient{tokenFile: config.tokenFile, caFile: config.caFile, dial: o.dial}
	accountDir := cmp.Or(o.serviceAccountDir, defaultServiceAccountDir)

	baseURL := strings.TrimSuffix(config.apiServerURL, "/")
	if baseURL == "" {
		host := os.Getenv("KUBERNETES_SERVICE_HOST")
		port := os.Getenv("KUBERNETES_SERVICE_PORT")
		if host == "" || port == "" {
			return apiClient{}, errors.New("kubernetes: not running in a pod (KUBERNETES_SERVICE_HOST is not set); " +
				"set api_server to the API server's URL")
		}
		baseURL = "https://" + net.JoinHostPort(host, port)
		client.tokenFile = cmp.Or(client.tokenFile, accountDir+"token")
		client.caFile = cmp.Or(client.caFile, accountDir+"ca.crt")
	}

	namespace := config.namespace
	if namespace == "" {
		ownNamespace, err := os.ReadFile(accountDir + "namespace")
		if err != nil {
			return apiClient{}, fmt.Errorf(
				"kubernetes: no namespace is set, and this pod's namespace cannot be read: %w", err)
		}
		namespace = strings.TrimSpace(string(ownNamespace))
	}
	if namespace == "*" {
		client.podsURL = baseURL + "/api/v1/pods"
	} else {
		client.podsURL = baseURL + "/api/v1/namespaces/" + url.PathEscape(namespace) + "/pods"
	}

	if client.dial == nil {
		// A watch can be idle for minutes, so only TCP keep-alive probes detect a dead peer.
		keepAlive := net.KeepAliveConfig{Enable: true, Idle: 10 * time.Second, Interval: 5 * time.Second, Count: 4}
		dialer := &net.Dialer{Timeout: dialTimeout, KeepAliveConfig: keepAlive}
		client.dial = dialer.DialContext
	}
	return client, nil
}

// getPods sends a list or watch request with the given query parameters, and returns the response body, which the
// caller must close. For a status other than 200, the error is a *statusError.
//
// Each request reads the token and the CA certificates again, because Kubernetes rotates them.
func (c apiClient) getPods(ctx context.Context, query url.Values) (io.ReadCloser, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, c.podsURL+"?"+query.Encode(), nil)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Accept", "application/json")
	req.Header.Set("User-Agent", "kvctrld")
	if c.tokenFile != "" {
		token, err := textfile.Read(c.tokenFile, textfile.ConfigMiB)
		if err != nil {
			return nil, err
		}
		req.Header.Set("Authorization", "Bearer "+strings.TrimSpace(string(token)))
	}
	transport, err := c.newTransport()
	if err != nil {
		return nil, err
	}
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusOK {
		defer resp.Body.Close()
		body, _ := io.ReadAll(io.LimitReader(resp.Body, maxErrorBodyBytes))
		return nil, parseStatusError(resp.StatusCode, body)
	}
	return resp.Body, nil
}

// newTransport returns an HTTP transport for a single request, which trusts the current content of caFile. Requests are
// rare, so connections are not reused.
func (c apiClient) newTransport() (*http.Transport, error) {
	transport := &http.Transport{
		DialContext:           c.dial,
		DisableKeepAlives:     true,
		TLSHandshakeTimeout:   tlsHandshakeTimeout,
		ResponseHeaderTimeout: responseHeaderTimeout,
	}
	if c.caFile == "" {
		return transport, nil
	}
	pem, err := pemfile.Read(c.caFile)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("%s contains no certificate", c.caFile)
	}
	transport.TLSClientConfig = &tls.Config{RootCAs: roots}
	return transport, nil
}

// statusError is an error response from the Kubernetes API server, or an ERROR event in a watch.
type statusError struct {
	code    int // HTTP status code
	message string
}

// Error implements the error interface.
func (e *statusError) Error() string {
	return fmt.Sprintf("Kubernetes returned %d: %s", e.code, e.message)
}

// isExpired reports whether the API server no longer has the changes since the requested resourceVersion.
func (e *statusError) isExpired() bool { return e.code == http.StatusGone }

// parseStatusError decodes a Kubernetes Status object. If body is something else, such as a proxy's error page, the
// result has httpStatus and its standard text.
func parseStatusError(httpStatus int, body []byte) *statusError {
	status := struct {
		Code    int
		Message string
	}{Code: httpStatus, Message: http.StatusText(httpStatus)}
	_ = json.Unmarshal(body, &status)
	return &statusError{code: status.Code, message: status.Message}
}
