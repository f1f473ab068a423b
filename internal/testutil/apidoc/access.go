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

// roles are the roles of --auth-file in ascending order. Each includes the permissions of the previous ones.
var roles = []string{"query", "read", "operate", "admin"}

// AuthFile writes a file for --auth-file with one token per role. The token is the name of its role.
func AuthFile(t testing.TB) string {
	t.Helper()
	var text strings.Builder
	text.WriteString("tokens:\n")
	for _, role := range roles {
		fmt.Fprintf(&text, "- {name: %s-1, role: %s, sha256: %x}\n", role, role, sha256.Sum256([]byte(role)))
	}
	file := filepath.Join(t.TempDir(), "tokens")
	if err := os.WriteFile(file, []byte(text.String()), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

// Role returns the role that an operation needs, as the document says, or "" if it needs none.
func (o *Operation) Role() string {
	_, role, _ := strings.Cut(o.Description, "needs the role ")
	return strings.TrimSuffix(role, ".")
}

// Access checks that a server with the tokens of AuthFile enforces the documented roles. Without a token, every path
// that is not public must return 401, whatever the method. With a token, exactly the operations that need a higher role
// must return 403. send sends a request without a body and returns the status.
func (d *Document) Access(t testing.TB, send func(method, path, token string) int) {
	t.Helper()
	for _, operation := range append(d.Operations(), "GET /nowhere") {
		method, path := Request(operation)
		needed := roles[0] // an unknown path needs any valid token
		if op := d.Operation(operation); op != nil {
			needed = op.Role()
		}
		for _, tried := range []string{method, "GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH"} {
			for _, token := range []string{"", "nobody"} {
				status := send(tried, path, token)
				unauthorized := status == http.StatusUnauthorized
				if wantUnauthorized := needed != ""; unauthorized != wantUnauthorized {
					t.Errorf("%s %s with token %q: %d", tried, path, token, status)
				}
			}
		}
		for i, role := range roles {
			status := send(method, path, role)
			forbidden := status == http.StatusForbidden
			wantForbidden := i < slices.Index(roles, needed)
			if forbidden != wantForbidden || status == http.StatusUnauthorized {
				t.Errorf("%s as %s, which needs %q: %d", operation, role, needed, status)
			}
		}
	}
}
