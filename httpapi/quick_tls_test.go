package httpapi

import (
	"bufio"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/quick/quicktest"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

// withTLS gives a server a new certificate.
func withTLS(t testing.TB) func(*Options) {
	cert, key := testcert.New(t, "test").Leaf()
	return func(o *Options) { o.TLSCert, o.TLSKey = cert, key }
}

func withAndWithoutTLS(t *testing.T, test func(t *testing.T, transport func(*Options))) {
	t.Run("plaintext", func(t *testing.T) { test(t, func(*Options) {}) })
	t.Run("TLS", func(t *testing.T) { test(t, withTLS(t)) })
}

func TestQuickTLS_RevokedTokenFailsOnOpenConnection(t *testing.T) {
	file := apidoc.AuthFile(t)
	tokens, err := access.New(access.Options{File: file, Failed: func(error) {}})
	testutil.Must(t, err)
	tw := newTwins(t, withTLS(t), func(o *Options) { o.Access = tokens })
	conn := dialHTTP(t, tw.quick)
	in := bufio.NewReader(conn)
	lookUp := func(token string) int {
		io.WriteString(conn, lookupRequest("Authorization: Bearer "+token+"\r\n", `{"tokens":[7]}`))
		resp, err := http.ReadResponse(in, nil)
		status, _ := read(t, resp, err)
		return status
	}
	if status := lookUp("read"); status != http.StatusOK || tw.fallbacks.Load() != 0 {
		t.Fatalf("got status %d and %d requests in net/http, want 200 on the fast path", status, tw.fallbacks.Load())
	}

	replaced := fmt.Appendf(nil, "tokens: [{name: new, role: query, sha256: %x}]", sha256.Sum256([]byte("new")))
	testutil.Must(t, os.WriteFile(file, replaced, 0o600))
	status := http.StatusOK
	for ; status == http.StatusOK; time.Sleep(10 * time.Millisecond) { // The connection's deadline ends the loop.
		status = lookUp("read")
	}
	if status != http.StatusUnauthorized {
		t.Errorf("got status %d for the revoked token, want 401", status)
	}
	if status := lookUp("new"); status != http.StatusOK {
		t.Errorf("got status %d for the new token, want 200", status)
	}
}

// The connection goes to net/http, back to the fast path, and to net/http again.
func TestQuickTLS_HandOffKeepsTLSState(t *testing.T) {
	ca := testcert.New(t, "test")
	cert, key := ca.Leaf()
	r := newRig(t, func(o *Options) { o.TLSCert, o.TLSKey, o.TLSClientCA = cert, key, ca.File })
	states, handler := make(chan *tls.ConnectionState, 10), r.s.HTTP.Handler
	r.s.HTTP.Handler = http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		states <- req.TLS
		handler.ServeHTTP(w, req)
	})
	r.serve()
	lookup := lookupRequest("", `{"tokens":[7]}`)
	if got := quicktest.Converse(t, r.target(), 0, lookup); got != "" {
		t.Errorf("got %q without a client certificate, want no response", got)
	}

	client, err := tls.LoadX509KeyPair(ca.Leaf())
	testutil.Must(t, err)
	conn := tls.Client(dialTCP(t, r), &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{client}})
	in := bufio.NewReader(conn)
	for _, request := range []string{lookup, health, lookup, lookup, health} {
		io.WriteString(conn, request)
		resp, err := http.ReadResponse(in, nil)
		if status, body := read(t, resp, err); status != http.StatusOK {
			t.Fatalf("got %d %s for %q, want 200", status, body, request)
		}
	}
	if len(states) != 3 {
		t.Errorf("got %d requests in net/http, want 3", len(states))
	}
	for range len(states) {
		if state := <-states; state == nil || !state.VerifiedChains[0][0].Equal(client.Leaf) {
			t.Errorf("got the TLS state %+v, want one with the client's certificate", state)
		}
	}
}

func TestQuickTLS_HTTP2(t *testing.T) {
	tw := newTwins(t, withTLS(t))
	for _, offersHTTP1 := range []bool{true, false} {
		var protocols http.Protocols
		protocols.SetHTTP2(true)
		protocols.SetHTTP1(offersHTTP1)
		transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, Protocols: &protocols}
		client := &http.Client{Transport: transport, Timeout: time.Minute}
		for range 2 {
			resp, err := client.Post(tw.quick.target()+"/lookup", "application/json",
				strings.NewReader(lookupBody(counting(0, 5000), "")))
			_, body := read(t, resp, err)
			if resp.ProtoMajor != 2 || !strings.Contains(body, `["LocalCPUBackend",5000]`) {
				t.Errorf("with %v: got %s over %s, want a hit over HTTP/2", protocols, body, resp.Proto)
			}
		}
		transport.CloseIdleConnections()
	}
}

func TestQuickTLS_PlaintextRequestIsExplained(t *testing.T) {
	tw := newTwins(t, withTLS(t))
	for _, request := range []string{health, lookupRequest("", `{"tokens":[7]}`)} {
		want := quicktest.Converse(t, tw.plain.s.Addr(), 0, request)
		got := quicktest.Converse(t, tw.quick.s.Addr(), 0, request)
		if got != want || !strings.Contains(got, "HTTP request to an HTTPS server") {
			t.Errorf("got %q, want the explanation %q", got, want)
		}
	}
}

// partialHello is the start of a TLS handshake record.
const partialHello = "\x16\x03\x01\x02\x00\x01"

func TestQuickTLS_StalledHandshakeBlocksNothing(t *testing.T) {
	r := newRig(t, withTLS(t), func(o *Options) { o.HeaderTimeout = time.Hour })
	r.serve()
	stalled := dialTCP(t, r)
	io.WriteString(stalled, partialHello)
	dialFastPath(t, r)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if err := errors.Join(r.s.Close(ctx), ctx.Err()); err != nil {
		t.Errorf("got %v, want a shutdown that does not wait for the handshake", err)
	}
	if open := r.s.Conns.Open.Load(); open != 0 {
		t.Errorf("got %d open connections after the shutdown, want 0", open)
	}
}

func TestQuickTLS_Deadlines(t *testing.T) {
	const short = 20 * time.Millisecond
	t.Run("handshake", func(t *testing.T) {
		r := newRig(t, withTLS(t), func(o *Options) { o.HeaderTimeout = short })
		r.serve()
		for _, sent := range []string{"", partialHello} {
			conn := dialTCP(t, r)
			io.WriteString(conn, sent)
			if _, err := io.ReadAll(conn); errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("after %q: got %v, want a closed connection", sent, err)
			}
		}
	})
	t.Run("body", func(t *testing.T) {
		r := newRig(t, withTLS(t), func(o *Options) { o.BodyTimeout = short })
		r.serve()
		conn, in := dialFastPath(t, r)
		io.WriteString(conn, strings.TrimSuffix(lookupRequest("", `{"tokens":[7]}`), "]}"))
		resp, err := http.ReadResponse(in, nil)
		if status, body := read(t, resp, err); status != 400 || !strings.Contains(body, "incomplete request body") {
			t.Errorf("got %d %s, want 400 for an incomplete body", status, body)
		}
	})
	t.Run("response", func(t *testing.T) {
		r := newRig(t, withTLS(t), func(o *Options) { o.WriteTimeout = short })
		r.serve()
		conn, many := dialHTTP(t, r), strings.Repeat(lookupRequest("", `{"tokens":[7]}`), 100)
		var err error
		for err == nil {
			_, err = io.WriteString(conn, many)
		}
		if errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("got %v without reading any response, want a closed connection", err)
		}
	})
}
