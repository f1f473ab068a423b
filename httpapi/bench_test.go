package httpapi

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

type lookupCase struct {
	name    string
	profile string // the hash profile of lookups
	held    string // the profile under which the engine holds the prompt, or "" if it does not hold it
}

// BenchmarkLookup measures a lookup over one HTTP connection on loopback.
func BenchmarkLookup(b *testing.B) {
	for _, n := range []int{2048, 32768} {
		prompt := counting(100_000, n)
		for _, tt := range []lookupCase{
			{name: "hit", profile: "builtin@0", held: "builtin@0"},
			{name: "miss", profile: "builtin@0"},
			{name: "auto-hit", profile: promptkeys.Auto, held: "builtin@0"},
			{name: "auto-miss", profile: promptkeys.Auto},
			{name: "sha256_cbor-hit", profile: "sha256_cbor@seed=0", held: "sha256_cbor@seed=0"},
		} {
			b.Run(fmt.Sprintf("%s/%d", tt.name, n), func(b *testing.B) {
				r := newRig(b, func(o *Options) { o.Finder = finder(b, tt.profile) })
				r.register("i", 0)
				r.admit("i", 0, "LocalCPUBackend", chain(b, "builtin@0", counting(0, 512))...)
				if tt.held != "" {
					r.admit("i", 0, "LocalCPUBackend", chain(b, tt.held, prompt)...)
				}
				base, _ := r.serve()
				client := newClient(b)
				body := lookupBody(prompt, "")
				want := "{}"
				if tt.held != "" {
					want = fmt.Sprintf(`{"i":["LocalCPUBackend",%d]}`, n)
				}
				if got := layout(b, r.post("/lookup", body)); got != want {
					b.Fatalf("got layout %s, want %s", got, want)
				}
				b.SetBytes(int64(len(body)))
				b.ReportAllocs()
				for b.Loop() {
					resp, err := client.Post(base+"/lookup", "application/json", strings.NewReader(body))
					testutil.Must(b, err)
					if _, err := io.Copy(io.Discard, resp.Body); err != nil || resp.StatusCode != http.StatusOK {
						b.Fatalf("got status %d and error %v, want 200", resp.StatusCode, err)
					}
					resp.Body.Close()
				}
			})
		}
	}
}

// BenchmarkFind measures the search only.
func BenchmarkFind(b *testing.B) {
	for _, tt := range []lookupCase{
		{name: "hit", profile: "builtin@0", held: "builtin@0"},
		{name: "miss", profile: "builtin@0"},
		{name: "auto-miss", profile: promptkeys.Auto},
	} {
		for _, n := range []int{2048, 32768} {
			b.Run(fmt.Sprintf("%s/%d", tt.name, n), func(b *testing.B) {
				r := newRig(b, func(o *Options) { o.Finder = finder(b, tt.profile) })
				r.register("i", 0)
				tokens := counting(100_000, n)
				if tt.held != "" {
					r.admit("i", 0, "LocalCPUBackend", chain(b, tt.held, tokens)...)
				}
				find := func() []promptkeys.Hit {
					return r.s.opts.Finder.Find(r.state.Registry(), promptkeys.Prompt{Tokens: tokens}).Hits
				}
				hits := find()
				isHit := len(hits) > 0
				wantHit := tt.held != ""
				isPartial := isHit && hits[0].Chunks != n/256
				if isHit != wantHit || isPartial {
					b.Fatalf("got %+v, want a full hit: %t", hits, wantHit)
				}
				b.ReportAllocs()
				for b.Loop() {
					find()
				}
			})
		}
	}
}

// BenchmarkBody measures parsing a lookup's body only: with the fast parser, with the
// separators of most clients and of Python's, and with the general parser.
func BenchmarkBody(b *testing.B) {
	for _, n := range []int{2048, 32768} {
		body := lookupBody(counting(100_000, n), "")
		for _, tt := range []struct{ name, body string }{
			{"one-pass", body}, {"one-pass-spaced", strings.ReplaceAll(body, ",", ", ")},
			{"one-pass-instance", lookupBody(counting(100_000, n), `,"instance_id":"instance-0"`)},
		} {
			b.Run(fmt.Sprintf("%s/%d", tt.name, n), func(b *testing.B) {
				b.SetBytes(int64(len(tt.body)))
				b.ReportAllocs()
				raw := []byte(tt.body)
				var slice []int64
				for b.Loop() {
					p, ok := scanLookup(raw, slice)
					slice = p.Tokens
					if !ok {
						b.Fatal("got a fallback, want the fast parser to accept the body")
					}
				}
			})
		}
		b.Run(fmt.Sprintf("general/%d", n), func(b *testing.B) {
			b.SetBytes(int64(len(body)))
			b.ReportAllocs()
			raw := []byte(body)
			for b.Loop() {
				if _, err := bodyLookup.Parse(raw); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
