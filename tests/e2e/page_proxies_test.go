package e2e

import (
	"crypto/sha256"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/kvctrl/kvctrl/tests/internal/browser"
)

// startWithToken starts a replica that accepts the API token "view", which has the role read, and "route", which has
// the role query.
func startWithToken(t *testing.T) *Replica {
	file := filepath.Join(t.TempDir(), "tokens.yaml")
	tokens := fmt.Appendf(nil, "tokens:\n- {name: viewer, role: read, sha256: %x}\n", sha256.Sum256([]byte("view")))
	tokens = fmt.Appendf(tokens, "- {name: router, role: query, sha256: %x}\n", sha256.Sum256([]byte("route")))
	if err := os.WriteFile(file, tokens, 0o600); err != nil {
		t.Fatal(err)
	}
	return Start(t, Options{Args: []string{"--auth-file", file}})
}

func signIn(p *browser.Page, token string) {
	p.TB().Helper()
	p.Fill("[type=password]", token)
	p.Click("button", "Sign in")
}

// TestPage_AuthenticatingProxies checks the UI behind proxies that have their own use for the Authorization header,
// and behind one whose session expires.
func TestPage_AuthenticatingProxies(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	proxy := startProxy(t, startWithToken(t), "")

	var challenges atomic.Int64
	proxy.guard(func(w http.ResponseWriter, r *http.Request) bool {
		user, _, _ := r.BasicAuth()
		if user != "ops" && r.URL.Path != "/favicon.ico" {
			challenges.Add(1)
			w.Header().Set("WWW-Authenticate", `Basic realm="ops"`)
			w.WriteHeader(http.StatusUnauthorized)
		}
		return user == "ops"
	})
	p := b.Open(strings.Replace(proxy.URL, "//", "//ops:secret@", 1)+"/#/cluster", 1440, 900)
	signIn(p, "view")
	awaitRow(p, "leader up")
	if got := challenges.Load(); got != 1 {
		t.Errorf("got %d requests for the proxy's password, want 1", got)
	}
	p.Close()

	removeAuthorization := func(_ http.ResponseWriter, r *http.Request) bool {
		r.Header.Del("Authorization")
		return true
	}
	proxy.guard(removeAuthorization)
	p = b.Open(proxy.URL+"/#/cluster", 1440, 900)
	signIn(p, "view")
	awaitRow(p, "leader up")

	for _, askForLogin := range []http.HandlerFunc{
		http.RedirectHandler("http://login.invalid/", http.StatusFound).ServeHTTP,
		respond(http.StatusUnauthorized, "{}"),
		respond(http.StatusForbidden, "Forbidden"),
		respond(http.StatusOK, "<html><form>"),
	} {
		proxy.guard(func(w http.ResponseWriter, r *http.Request) bool {
			askForLogin(w, r)
			return false
		})
		p.Await(`/^Your session has expired.*Reload$/.test(text(".banner")) && $(".stale tbody tr")`)
		proxy.guard(removeAuthorization)
		p.Await(`!$(".banner") && $(".view:not(.stale)")`) // The API token is still there.
	}
}
