package main

import (
	"bytes"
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
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// maxResponseBytes is the size limit for a response that is read into memory.
const maxResponseBytes = 256 << 20

// errNoAnswer means that a replica may have received a request, but no response arrived. The request may still take
// effect.
var errNoAnswer = errors.New("no response")

// errStalled is the errNoAnswer for a request that timed out.
var errStalled = fmt.Errorf("%w", errNoAnswer)

// client sends requests to replicas. Any goroutine may use it.
type client struct {
	http     *http.Client
	key      string        // token or API key, or ""
	patience time.Duration // longest time without progress
}

// request is a question or an order for a replica.
type request struct {
	plane  replica.Plane // whose port has it; "" for any
	method string
	path   string
	body   any // sent as JSON
	// file is sent instead, and take reads the answer: both may be large.
	file func() (io.ReadCloser, error)
	take func(io.Reader) error
	// again: it does no harm if several replicas get it. Changes that go to a second one count twice, or undo
	// what was changed since, as soon as the first one wakes up.
	again bool
}

// responseError is a response with an error status.
type responseError struct {
	status int
	detail string
	code   string
}

// refusal returns the responseError in err, or an empty one.
func refusal(err error) responseError {
	if refused, ok := errors.AsType[*responseError](err); ok {
		return *refused
	}
	return responseError{}
}

func (e *responseError) Error() string {
	if e.code != "" {
		return fmt.Sprintf("%s (%d %s)", e.detail, e.status, e.code)
	}
	return fmt.Sprintf("%s (%d)", e.detail, e.status)
}

// send sends a request to the replica at a URL, and returns the answer if that says that it succeeded.
func (c *client) send(ctx context.Context, base string, q request) (answer []byte, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stalled := time.AfterFunc(c.patience, func() { cancel(fmt.Errorf("%w within %s", errStalled, c.patience)) })
	defer stalled.Stop()
	moves := func(from io.Reader) io.Reader {
		return io.TeeReader(from, progress(func() { stalled.Reset(c.patience) }))
	}

	var body io.Reader
	media := "application/json"
	switch {
	case q.file != nil:
		f, err := q.file()
		if err != nil {
			return nil, err
		}
		defer f.Close()
		body, media = moves(f), "application/octet-stream"
	case q.body != nil:
		text, err := json.Marshal(q.body)
		if err != nil {
			return nil, fmt.Errorf("encode request: %w", err)
		}
		body = bytes.NewReader(text)
	}
	req, err := http.NewRequestWithContext(ctx, q.method, base+q.path, body)
	if err != nil {
		return nil, err
	}
	if body != nil {
		req.Header.Set("Content-Type", media)
	}
	if q.file != nil {
		req.Header.Set("Expect", "100-continue") // a refusal comes before the file is sent
	}
	if c.key != "" {
		req.Header.Set("Authorization", "Bearer "+c.key) // which does not follow a redirect to another host
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return nil, unanswered(ctx, err)
	}
	defer resp.Body.Close()
	if resp.StatusCode/100 == 2 && q.take != nil {
		if err = q.take(moves(resp.Body)); err != nil && !aboutFile(err) {
			err = errors.Join(err, context.Cause(ctx))
		}
		return nil, err
	}
	answer, err = io.ReadAll(io.LimitReader(moves(resp.Body), maxResponseBytes))
	switch {
	case err != nil:
		return nil, unanswered(ctx, err)
	case resp.StatusCode/100 != 2:
		return nil, readResponseError(resp.StatusCode, answer)
	}
	return answer, nil
}

// progress is called for everything that is written to it.
type progress func()

func (moved progress) Write(b []byte) (int, error) {
	moved()
	return len(b), nil
}

// unanswered converts the error of a request without an answer. The caller adds the
// address.
func unanswered(ctx context.Context, err error) error {
	if where, ok := errors.AsType[*url.Error](err); ok {
		err = where.Err
	}
	switch cause := context.Cause(ctx); {
	case errors.Is(cause, errNoAnswer):
		return cause
	case neverSent(err):
		return err
	}
	return fmt.Errorf("%w: %w", errNoAnswer, err)
}

// neverSent reports whether an error proves that no replica has seen the request.
func neverSent(err error) bool {
	op, ok := errors.AsType[*net.OpError](err)
	return ok && op.Op == "dial"
}

// aboutFile reports whether an error is about a file here, and so no replica's fault.
func aboutFile(err error) bool {
	return errors.As(err, new(*os.PathError)) || errors.As(err, new(*os.LinkError))
}

// notHere reports whether a port has no such path, because it belongs to the other plane or to an older release.
func notHere(err error) bool {
	refused := refusal(err)
	return refused.status == http.StatusNotFound && refused.detail == "Not Found"
}

// readResponseError parses an error response: {"detail": text}, or for a 422
// {"detail": [{"loc": [...], "msg": text}, ...]}.
func readResponseError(status int, body []byte) error {
	var e struct {
		Detail json.RawMessage `json:"detail"`
		Code   string          `json:"code"`
	}
	out := &responseError{status: status, detail: strings.TrimSpace(string(body))}
	if json.Unmarshal(body, &e) == nil && len(e.Detail) > 0 {
		out.code, out.detail = e.Code, ""
		var faults []struct {
			Loc []any  `json:"loc"`
			Msg string `json:"msg"`
		}
		switch {
		case json.Unmarshal(e.Detail, &out.detail) == nil:
		case json.Unmarshal(e.Detail, &faults) == nil:
			var each []string
			for _, f := range faults {
				each = append(each, strings.TrimSpace(fmt.Sprintln(f.Loc...))+": "+f.Msg)
			}
			out.detail = strings.Join(each, "; ")
		default:
			out.detail = string(e.Detail)
		}
	}
	if out.detail == "" {
		out.detail = http.StatusText(status)
	}
	out.detail = routesToCommands(out.detail)
	if status == http.StatusUnauthorized {
		out.detail += "; pass an API token with --token-file or KVCTRL_TOKEN"
	}
	return out
}

// commandForRoute maps the REST routes that servers mention in their advice to the equivalent CLI commands.
var commandForRoute = map[string]string{
	"GET /instances":          "kvctrld instances",
	"GET /controller/workers": "kvctrld workers",
	"GET /admin/status":       "kvctrld status",
	"GET /status":             "kvctrld status",
	"GET /cache/pins":         "kvctrld pins",
	"GET /events":             "kvctrld events",
	"GET /events/{id}":        "kvctrld events ID",
	"GET /events/{event_id}":  "kvctrld events ID",
	"GET /quota":              "kvctrld quota",
	"POST /admin/chunk-size":  "kvctrld chunk-size",
	"POST /admin/forget":      "kvctrld forget",
	"POST /admin/join":        "kvctrld join",
	"POST /admin/leave":       "kvctrld leave",
	"POST /admin/transfer":    "kvctrld transfer",
}

var routePattern = regexp.MustCompile(`\b(?:GET|POST) /[\w/{}-]+`)

// routesToCommands rewrites a server's message for a CLI user. Routes without a command are left unchanged.
func routesToCommands(message string) string {
	return routePattern.ReplaceAllStringFunc(message, func(route string) string {
		return cmp.Or(commandForRoute[route], route)
	})
}

// probeTimeout is how long to wait for the first response to the status probe.
const probeTimeout = 10 * time.Second

// probeGrace is how long to wait for the remaining addresses once a replica has reported a leader. Tests raise it.
var probeGrace = time.Second

// probeResult is the outcome of GET /admin/status at one address.
type probeResult struct {
	addr string
	replica.Status
	raw []byte // the response body
	err error  // set if the probe failed
}

// look asks all addresses at once how they are, so that one that hangs, has lost its cluster or belongs to another one
// costs a second and not the answer. It returns who answers, the best to ask first, and who does not.
func (c *client) look(ctx context.Context, addrs []string) (good, bad []probeResult) {
	most := min(probeTimeout, c.patience)
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	answers := make(chan probeResult, len(addrs))
	for _, addr := range addrs { // Owner: this function, which waits for all
		go func() { answers <- c.statusOf(ctx, addr) }()
	}
	var all []probeResult
	began, tick := time.Now(), time.NewTicker(probeGrace/10)
	defer tick.Stop()
	for len(all) < len(addrs) {
		select {
		case s := <-answers:
			all = append(all, s)
		case <-tick.C:
		}
		answered := slices.ContainsFunc(all, func(s probeResult) bool { return s.err == nil })
		led := slices.ContainsFunc(all, func(s probeResult) bool { return s.Leader.NodeID != "" })
		waited := time.Since(began)
		if led && waited > probeGrace || answered && waited > 3*probeGrace || waited > most {
			stop(fmt.Errorf("%w within %s", errStalled, waited.Round(time.Second)))
		}
	}
	slices.SortFunc(all, func(a, b probeResult) int {
		return slices.Index(addrs, a.addr) - slices.Index(addrs, b.addr)
	})
	for _, s := range all {
		if s.err == nil || refusal(s.err).status != 0 { // it says more when it is asked for something
			good = append(good, s)
		} else {
			bad = append(bad, s)
		}
	}
	members := func(s probeResult) (n int) {
		for _, addr := range addrs {
			if s.ClusterID != "" && s.has(addr, good) {
				n++
			}
		}
		return n
	}
	first := func(is bool) int { return map[bool]int{true: 0, false: 1}[is] }
	slices.SortStableFunc(good, func(a, b probeResult) int {
		return cmp.Or(members(b)-members(a), first(a.Leader.NodeID != "")-first(b.Leader.NodeID != ""),
			cmp.Compare(b.Term, a.Term),
			first(a.Role == "leader")-first(b.Role == "leader"))
	})
	for i := len(good) - 1; i > 0; i-- { // what is for one cluster must not reach another
		if s := good[i]; good[0].ClusterID != "" && s.err == nil && s.ClusterID != good[0].ClusterID {
			if s.err = errStarting; s.ClusterID != "" {
				s.err = fmt.Errorf("the replica belongs to another cluster, %s", s.ClusterID)
			}
			bad, good = append(bad, s), slices.Delete(good, i, i+1)
		}
	}
	return good, bad
}

// statusOf asks one address how it is. That takes no replica long, whatever --timeout allows.
func (c client) statusOf(ctx context.Context, addr string) probeResult {
	c.patience = min(probeTimeout, c.patience)
	s := probeResult{addr: addr}
	s.raw, s.err = c.send(ctx, addr, request{method: http.MethodGet, path: "/admin/status"})
	if s.err == nil && json.Unmarshal(s.raw, &s.Status) != nil {
		s.err = errors.New("the response is not from a kvctrl replica")
	}
	return s
}

// has reports whether an address belongs to the cluster that s sees: as it says itself, or else as s does.
func (s probeResult) has(addr string, answered []probeResult) bool {
	if i := slices.IndexFunc(answered, func(o probeResult) bool { return o.addr == addr }); i >= 0 {
		return answered[i].ClusterID == s.ClusterID
	}
	return s.nodeAt(addr) >= 0
}

// nodeAt returns which of the cluster's replicas has an address, or -1.
func (s probeResult) nodeAt(addr string) int {
	return slices.IndexFunc(s.Nodes, func(n cluster.NodeStatus) bool {
		return n.URL == addr || withPort(n.URL, s.Ports.Servers) == addr || withPort(n.URL, s.Ports.Engines) == addr
	})
}

// errStarting is the probe error for a replica that is opening its log or waiting for its peers.
var errStarting = errors.New("the replica is starting or has not joined a cluster yet")

func withPort(addr string, port int) string {
	u, err := url.Parse(addr)
	if err != nil || port == 0 {
		return addr
	}
	u.Host = net.JoinHostPort(u.Hostname(), strconv.Itoa(port))
	return u.String()
}

// describeFailure says why the probe of an address failed.
func (s probeResult) describeFailure() string {
	op, isNetwork := errors.AsType[*net.OpError](s.err)
	if !isNetwork || !neverSent(s.err) {
		return fmt.Sprintf("%s: %v", s.addr, s.err)
	}
	cause := op.Err // op repeats the address
	if call, ok := errors.AsType[*os.SyscallError](cause); ok {
		cause = call.Err
	}
	return fmt.Sprintf("replica at %s is unreachable (%v)%s", s.addr, cause, portHint(s.addr))
}

// connectionAdvice returns advice, in full sentences, for an address whose probe failed.
func connectionAdvice(err error) string {
	var invalid x509.CertificateInvalidError
	switch tls := tlsAdvice(err, "--addr", "--cacert", "--cert and --key"); {
	case errors.As(err, &invalid) && invalid.Reason == x509.Expired && time.Now().Before(invalid.Cert.NotBefore):
		return "The server's certificate is not valid yet. Check the clocks of both machines."
	case errors.As(err, &invalid) && invalid.Reason == x509.Expired:
		return replica.RenewAdvice
	case tls != "":
		return tls
	case neverSent(err):
		return "Check that the replica is running, and see its log."
	case errors.Is(err, errStarting):
		return "Wait for the replica to start. Its log shows what it is waiting for."
	case errors.Is(err, errStalled):
		return "The replica or its machine is not responding. Check the network, or restart the replica."
	}
	return "Check --addr and KVCTRL_ADDR."
}

// tlsAdvice returns advice for a TLS error, or "" for any other error. at, ca and own are the names of the flags that
// set the server's address, the server's CA, and the client certificate.
func tlsAdvice(err error, at, ca, own string) string {
	has := func(text string) bool { return strings.Contains(strings.ToLower(err.Error()), text) } // they have no types
	switch {
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return "Pass the CA that signed the server's certificate with " + ca + "."
	case has("tls: certificate required"), has("tls: bad certificate"):
		return "The server requires a client certificate (--tls-ca). Pass one with " + own + "."
	case has("server gave http response to https client"):
		return "The server does not use TLS. Use http:// in " + at + "."
	case has("client sent an http request to an https server"):
		return "The server uses TLS. Use https:// in " + at + "."
	}
	return ""
}

// tlsFiles are the TLS files of a REST client.
type tlsFiles struct {
	ca        string // CAs that sign the servers' certificates, instead of the system's
	cert, key string // the client's own certificate and key
}

func (f *tlsFiles) flags(fs *pflag.FlagSet) {
	fs.StringVar(&f.ca, "cacert", os.Getenv("KVCTRL_CACERT"),
		"CA file for verifying the replicas' certificates, instead of the system CAs (env KVCTRL_CACERT)")
	fs.StringVar(&f.cert, "cert", os.Getenv("KVCTRL_CERT"),
		"client certificate file, for replicas that require mutual TLS (env KVCTRL_CERT)")
	fs.StringVar(&f.key, "key", os.Getenv("KVCTRL_KEY"), "private key file for --cert (env KVCTRL_KEY)")
}

// config reads the files that are set.
func (f tlsFiles) config() (*tls.Config, error) {
	c := &tls.Config{MinVersion: tls.VersionTLS12}
	if f.ca != "" {
		c.RootCAs = x509.NewCertPool()
		if err := addAuthority(c.RootCAs, f.ca); err != nil {
			return nil, err
		}
	}
	if (f.cert == "") != (f.key == "") {
		return nil, fmt.Errorf("a certificate and its key must be set together, got certificate %q and key "+
			"%q", f.cert, f.key)
	}
	if f.cert != "" {
		own, err := tls.LoadX509KeyPair(f.cert, f.key)
		if err != nil {
			return nil, fmt.Errorf("certificate %s with key %s: %w", f.cert, f.key, err)
		}
		c.Certificates = []tls.Certificate{own}
		c.GetClientCertificate = func(asked *tls.CertificateRequestInfo) (*tls.Certificate, error) {
			now, err := tls.LoadX509KeyPair(f.cert, f.key) // a relay runs for longer than a certificate is valid
			if err != nil {
				now = own
			}
			if asked.SupportsCertificate(&now) != nil {
				return new(tls.Certificate), nil
			}
			return &now, nil
		}
	}
	return c, nil
}

func addAuthority(to *x509.CertPool, file string) error {
	pem, err := os.ReadFile(file)
	if err != nil {
		return fmt.Errorf("cannot read the CA file: %w", err)
	}
	if !to.AppendCertsFromPEM(pem) {
		return fmt.Errorf("CA file %s contains no certificate", file)
	}
	return nil
}
