package plane

import (
	"net"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

func TestIsServerHealthy_AcceptsOnlyTheServersOwnSuccess(t *testing.T) {
	for _, status := range []int{200, 302, 403, 404, 503} {
		mock := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/healthcheck" {
				w.Header().Set("Location", "/login")
				w.WriteHeader(status)
			}
		}))
		var d directory.Directory
		port := int64(mock.Listener.Addr().(*net.TCPAddr).Port)
		d.Register(directory.Registration{ID: "mp", IP: "127.0.0.1", HTTPPort: port, Lease: 1}, 0)
		server, _ := d.Server("mp")
		if got := isServerHealthy(t.Context(), server); got != (status == 200) {
			t.Errorf("status %d: got healthy = %t", status, got)
		}
		mock.Close()
		if isServerHealthy(t.Context(), server) {
			t.Error("a closed port counts as healthy")
		}
	}
}
