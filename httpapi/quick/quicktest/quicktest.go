// Package quicktest is a differential test of the HTTP fast path (package quick) against plain net/http. Both must send
// identical responses to identical request bytes.
package quicktest

import (
	"crypto/tls"
	"io"
	"math/rand/v2"
	"net"
	"regexp"
	"strings"
	"testing"
	"time"
)

// changing matches the parts that may differ between two responses.
var changing = regexp.MustCompile(`Lookup[0-9a-f-]{36}|Date: [^\r]*`)

// Converse sends the parts to a server, with a pause between them, and returns everything
// that the server sends until it closes the connection or no more answers are expected.
// addr is host:port, or https://host:port for TLS without verification.
func Converse(t testing.TB, addr string, pause time.Duration, parts ...string) string {
	t.Helper()
	addr, secure := strings.CutPrefix(addr, "https://")
	conn, err := net.DialTimeout("tcp", addr, time.Minute)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
	if secure {
		conn = tls.Client(conn, &tls.Config{InsecureSkipVerify: true, CurvePreferences: []tls.CurveID{tls.X25519}})
	}
	answers := make(chan []byte, 1)
	go func() { // Read while writing, because a server stops reading if its responses back up.
		b, _ := io.ReadAll(conn) // A connection reset also ends the responses.
		answers <- b
	}()
	for i, part := range parts {
		if i > 0 {
			time.Sleep(pause)
		}
		if _, err := io.WriteString(conn, part); err != nil {
			break // The server has closed the connection.
		}
	}
	_ = conn.(interface{ CloseWrite() error }).CloseWrite()
	return changing.ReplaceAllString(string(<-answers), "…")
}

// Compare sends a deterministic series of requests for the paths, each with randomly chosen unusual parts, and compares
// the responses of both servers.
func Compare(t *testing.T, quick, plain string, rounds int, paths ...string) {
	for round := range rounds {
		g := grammar{rand.New(rand.NewPCG(0, uint64(round))), paths}
		var all strings.Builder
		for range 1 + g.IntN(3) {
			all.WriteString(g.request())
		}
		at := g.IntN(len(all.String()) + 1)
		var got, want string
		for range 3 { // Retry a mismatch, because a connection reset can truncate a response.
			want = Converse(t, plain, 200*time.Microsecond, all.String()[:at], all.String()[at:])
			got = Converse(t, quick, 200*time.Microsecond, all.String()[:at], all.String()[at:])
			if got == want {
				break
			}
		}
		if got != want {
			t.Fatalf("round %d: the answer to %.2000q, sent in two parts of which the first has %d bytes, is\n"+
				"%.2000q\nwant\n%.2000q", round, all.String(), at, got, want)
		}
	}
}
