package e2e

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// awaitStatus waits until a GET request returns the wanted status.
func awaitStatus(t *testing.T, url string, want int) {
	t.Helper()
	Eventually(t, readyTimeout, "GET "+url, func() error {
		if got, body := doRequest(t, http.MethodGet, url, ""); got != want {
			return fmt.Errorf("got %d %s, want %d", got, body, want)
		}
		return nil
	})
}

func TestCluster_IsolatedReplicaDisconnectsWorkersAndRouters(t *testing.T) {
	testutil.SkipUnlessLong(t)
	t.Parallel()
	const coordinatorPort, eventsPort = "9300", "5601" // Each replica has its own network namespace.
	podMap := filepath.Join(t.TempDir(), "map.yml")
	pods := `servers: {mp-1: {pods: [{address: "pod:8000", events: "tcp://*:` + eventsPort + `"}]}}`
	if err := os.WriteFile(podMap, []byte(pods), 0o600); err != nil {
		t.Fatal(err)
	}
	c := StartCluster(t, 3, ClusterOptions{
		ProductionTimeouts: true,
		Namespaces:         true, Args: []string{"--coordinator-port", coordinatorPort, "--kv-events-map", podMap},
	})
	isolated := c.Followers()[0]
	ctx, cancel := context.WithTimeout(t.Context(), 2*readyTimeout)
	defer cancel()
	var connections sync.WaitGroup
	for address, kind := range map[string]zmtp.Type{
		isolated.ReplyAddr():                        zmtp.Dealer,
		isolated.HeartbeatAddr():                    zmtp.Dealer,
		net.JoinHostPort(isolated.Host, eventsPort): zmtp.Sub,
	} {
		var link *zmtp.Link
		Eventually(t, readyTimeout, "connect to "+address, func() (err error) {
			link, err = zmtp.Dial(ctx, kind, address, 1<<20)
			return err
		})
		connections.Go(func() {
			defer link.Close()
			for err := error(nil); err == nil; {
				_, err = link.Receive()
			}
		})
	}

	c.Isolate(isolated)
	awaitStatus(t, isolated.URL("/servingz"), http.StatusServiceUnavailable)
	coordinatorURL := "http://" + net.JoinHostPort(isolated.Host, coordinatorPort)
	awaitStatus(t, coordinatorURL+"/servingz", http.StatusServiceUnavailable)
	awaitStatus(t, isolated.URL("/healthz"), http.StatusOK)
	connections.Wait()
	if ctx.Err() != nil {
		t.Error("got open worker or router connections, want the isolated replica to close them")
	}
	c.Heal()
	awaitStatus(t, isolated.URL("/servingz"), http.StatusOK)
}

func TestBalancer_CoordinatorPrefersReplicasWithALeaderAndFallsBackToAll(t *testing.T) {
	t.Parallel()
	o := BalancerNetwork(t)
	var probeStatus sync.Map // replica's host -> status of /servingz, if it is not 200
	serveAt(t, o, o.Ports.peer, func(w http.ResponseWriter, r *http.Request) {
		host, _, _ := net.SplitHostPort(r.Context().Value(http.LocalAddrContextKey).(net.Addr).String())
		if status, ok := probeStatus.Load(host); ok && r.URL.RequestURI() == "/servingz?require_leader=true" {
			w.WriteHeader(status.(int))
		}
		_, _ = io.WriteString(w, host)
	})
	balancer, logPath := startCoordinatorBalancerWithLog(t, o, o.Ports.peer)
	// awaitReplica waits until a replica that satisfies the condition serves a request, and returns its host.
	awaitReplica := func(what string, condition func(host string) bool) (host string) {
		t.Helper()
		Eventually(t, readyTimeout, what, func() error {
			var status int
			status, host = doRequest(t, http.MethodGet, balancer+"/instances", "")
			if status != http.StatusOK || !condition(host) {
				return fmt.Errorf("got %d from %q", status, host)
			}
			return nil
		})
		return host
	}

	first := awaitReplica("any replica serves", func(string) bool { return true })
	probeStatus.Store(first, http.StatusServiceUnavailable)
	awaitReplica("the client leaves a partitioned replica", func(host string) bool { return host != first })

	for _, host := range o.Replicas {
		probeStatus.Store(host, http.StatusServiceUnavailable)
	}
	Eventually(t, readyTimeout, "the load balancer notices that no replica has a leader", func() error {
		if log, err := os.ReadFile(logPath); err != nil || !strings.Contains(string(log), "Running on backup") {
			return fmt.Errorf("got log %q and error %v", log, err)
		}
		return nil
	})
	if status, body := doRequest(t, http.MethodGet, balancer+"/instances", ""); status != http.StatusOK {
		t.Errorf("without any leader: got %d %s, want 200", status, body)
	}
}
