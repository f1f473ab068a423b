package apidoc

import (
	"crypto/sha256"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// roles are those of --auth-file, each of which may do what the ones before it may.
var roles = []string{"read", "operate", "admin"}

// AuthFile writes a file for --auth-file in which each role has its name for a token.
func AuthFile(t testing.TB) string {
	t.Helper()
	text := "tokens:\n"
	for _, role := range roles {
		text += fmt.Sprintf("- {name: %s-1, role: %s, sha256: %x}\n", role, role, sha256.Sum256([]byte(role)))
	}
	file := filepath.Join(t.TempDir(), "tokens")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

// Role returns the role that an operation needs, as the document says, or "" if it needs none.
func (o *Operation) Role() string {
	_, role, _ := strings.Cut(o.Description, "needs the role ")
	return strings.TrimSuffix(role, ".")
}

// Access checks a server that has the tokens of AuthFile. Without one, no documented path
// answers, whatever the method, unless it is open. With one, the operations for its role do, and
// those for the roles below. ask sends a request without a body and returns the status.
func (d *Document) Access(t testing.TB, ask func(method, path, token string) int) {
	t.Helper()
	for _, each := range append(d.Operations(), "GET /nowhere") {
		method, path, _ := strings.Cut(each, " ")
		needed := "read"
		if op := d.Operation(each); op != nil {
			needed = op.Role()
		}
		path = strings.NewReplacer("{", "", "}", "").Replace(path)
		for _, tried := range []string{method, "GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH"} {
			for _, token := range []string{"", "nobody"} {
				if status := ask(tried, path, token); (status == http.StatusUnauthorized) == (needed == "") {
					t.Errorf("%s %s with token %q: %d", tried, path, token, status)
				}
			}
		}
		for i, role := range roles {
			status := ask(method, path, role)
			refused := status == http.StatusForbidden
			if refused != (i < slices.Index(roles, needed)) || status == http.StatusUnauthorized {
				t.Errorf("%s as %s, which needs %q: %d", each, role, needed, status)
			}
		}
	}
}
