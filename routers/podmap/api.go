package podmap

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"
)

// defaultAccount is where Kubernetes puts what a pod needs to ask it.
const defaultAccount = "/var/run/secrets/kubernetes.io/serviceaccount/"

type dialFunc func(ctx context.Context, network, addr string) (net.Conn, error)

// api is the server of Kubernetes' API.
type api struct {
	url       string // of the pods
	token, ca string // files; "" for none
	dial      dialFunc
}

// apiOf returns the server that an entry of the file names, or else that of the pod in which this
// runs.
func apiOf(k kubernetes, o Options) (api, error) {
	a := api{url: strings.TrimSuffix(k.API, "/"), token: k.Token, ca: k.CA, dial: o.dial}
	account := cmp.Or(o.account, defaultAccount)
	if a.url == "" {
		host, port := os.Getenv("KUBERNETES_SERVICE_HOST"), os.Getenv("KUBERNETES_SERVICE_PORT")
		if host == "" || port == "" {
			return a, errors.New("kubernetes: not running in a pod (KUBERNETES_SERVICE_HOST is not set); " +
				"set api_server to the API server's URL")
		}
		a.url = "https://" + net.JoinHostPort(host, port)
		a.token, a.ca = cmp.Or(a.token, account+"token"), cmp.Or(a.ca, account+"ca.crt")
	}
	namespace := k.Namespace
	if namespace == "" {
		own, err := os.ReadFile(account + "namespace")
		if err != nil {
			return a, fmt.Errorf("kubernetes: no namespace is set, and this pod's namespace cannot be read: %w", err)
		}
		namespace = strings.TrimSpace(string(own))
	}
	if namespace == "*" {
		a.url += "/api/v1/pods"
	} else {
		a.url += "/api/v1/namespaces/" + url.PathEscape(namespace) + "/pods"
	}
	if a.dial == nil {
		// A watch may be silent for minutes. This finds out that the other side is gone.
		alive := net.KeepAliveConfig{Enable: true, Idle: 10 * time.Second, Interval: 5 * time.Second, Count: 4}
		a.dial = (&net.Dialer{Timeout: 10 * time.Second, KeepAliveConfig: alive}).DialContext
	}
	return a, nil
}

// pods asks for pods, and returns the body of the answer. The token and the certificates are read
// each time, because Kubernetes replaces them while we run. Connections are few, so none is kept.
func (a api) pods(ctx context.Context, query url.Values) (io.ReadCloser, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, a.url+"?"+query.Encode(), nil)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Accept", "application/json")
	req.Header.Set("User-Agent", "kvctrld")
	if a.token != "" {
		token, err := os.ReadFile(a.token)
		if err != nil {
			return nil, err
		}
		req.Header.Set("Authorization", "Bearer "+strings.TrimSpace(string(token)))
	}
	to := &http.Transport{DialContext: a.dial, DisableKeepAlives: true, TLSHandshakeTimeout: 10 * time.Second,
		ResponseHeaderTimeout: 30 * time.Second}
	if a.ca != "" {
		pem, err := os.ReadFile(a.ca)
		if err != nil {
			return nil, err
		}
		to.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		if !to.TLSClientConfig.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%s contains no certificate", a.ca)
		}
	}
	answer, err := to.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	if answer.StatusCode != http.StatusOK {
		defer answer.Body.Close()
		body, _ := io.ReadAll(io.LimitReader(answer.Body, 64<<10))
		return nil, refusalOf(answer.StatusCode, body)
	}
	return answer.Body, nil
}
