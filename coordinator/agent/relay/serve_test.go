package relay

import (
	"context"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// serveOn runs a relay on a copy of a socket, as systemd would pass it, until stop is called.
func serveOn(t *testing.T, socket *net.TCPListener, dir, replica string) (stop func()) {
	t.Helper()
	file, err := socket.File()
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	listener, err := net.FileListener(file)
	if err != nil {
		t.Fatal(err)
	}
	r, err := New(Options{Addr: "127.0.0.1:0", Listener: listener, DataDir: dir, Replicas: []string{replica}})
	if err == nil {
		err = r.Open()
	}
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	served := make(chan error, 1)
	go func() { served <- r.Serve(ctx) }()
	return func() {
		cancel()
		if err := <-served; err != nil {
			t.Error(err)
		}
	}
}

func listen(t *testing.T) (socket *net.TCPListener, url string) {
	t.Helper()
	socket, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { socket.Close() })
	return socket, "http://" + socket.Addr().String()
}

// Like LMCache, the client reuses connections and never retries.
func TestServe_RestartsOnAHeldSocketLoseNothing(t *testing.T) {
	coord := &fakeCoordinator{}
	replica := httptest.NewServer(coord)
	defer replica.Close()
	socket, url := listen(t)
	dir, client := testutil.MemoryDir(t), &http.Client{Transport: &http.Transport{}}
	defer client.CloseIdleConnections()
	stop := serveOn(t, socket, dir, replica.URL)
	const restarts = 20
	for seq := 1; seq <= restarts; seq++ {
		posted := make(chan error, 1)
		go func() {
			resp, err := client.Post(url+"/events", "application/json", strings.NewReader(eventBody(seq)))
			if err == nil {
				_, err = io.Copy(io.Discard, resp.Body)
				resp.Body.Close()
			}
			posted <- err
		}()
		stop()
		stop = serveOn(t, socket, dir, replica.URL)
		if err := <-posted; err != nil {
			t.Errorf("restart %d: %v", seq, err)
		}
	}
	stop()
	coord.wantAllUpTo(t, restarts)
}

func TestServe_ExplainsAWrongCoordinator(t *testing.T) {
	plain, secure := httptest.NewServer(http.NotFoundHandler()), httptest.NewUnstartedServer(http.NotFoundHandler())
	defer plain.Close()
	secure.Config.ErrorLog = log.New(io.Discard, "", 0)
	secure.StartTLS()
	defer secure.Close()
	socket, url := listen(t)
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	for coordinator, want := range map[string]string{
		url: "leads back to this process",
		"https://" + plain.Listener.Addr().String(): "must begin with http://",
		"http://" + secure.Listener.Addr().String(): "must begin with https://",
	} {
		stop := serveOn(t, socket, t.TempDir(), coordinator)
		resp, err := client.Get(url + "/instances")
		if err != nil {
			t.Fatal(err)
		}
		text, _ := io.ReadAll(resp.Body)
		resp.Body.Close()
		if resp.StatusCode != http.StatusServiceUnavailable || !strings.Contains(string(text), want) {
			t.Errorf("%s: got %d %s, want 503 with %q", coordinator, resp.StatusCode, text, want)
		}
		stop()
	}
}
