package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

// startCoordinatorBalancer starts the load balancer that is for MP servers alone, and returns its URL.
func startCoordinatorBalancer(t *testing.T, o BalancerOptions, port int) string {
	url, _ := startCoordinatorBalancerWithLog(t, o, port)
	return url
}

// startCoordinatorBalancerWithLog is startCoordinatorBalancer, and also returns the path of HAProxy's log.
func startCoordinatorBalancerWithLog(t *testing.T, o BalancerOptions, port int) (url, logPath string) {
	logPath = filepath.Join(t.TempDir(), "haproxy.log")
	env := append(cleanEnv(), "FRONT_HOST="+o.Host, "FRONT_PORT="+strconv.Itoa(port))
	env = append(env, o.Env...)
	for i, r := range o.Replicas {
		env = append(env, fmt.Sprintf("FRONT_REPLICA_%d=%s", i+1, r))
	}
	p, err := launch(HAProxy(t), []string{"-db", "-f", relaxedConfig(t, "haproxy-coordinator.cfg")}, env,
		logPath, "")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := p.killGroup(); err != nil {
			t.Error(err)
		}
		<-p.done
	})
	return fmt.Sprintf("http://%s:%d", o.Host, port), logPath
}

// serveAt serves HTTP on a port of each replica's address.
func serveAt(t *testing.T, o BalancerOptions, port int, answer http.HandlerFunc) {
	for _, host := range o.Replicas {
		l, err := net.Listen("tcp", net.JoinHostPort(host, strconv.Itoa(port)))
		if err != nil {
			t.Fatal(err)
		}
		s := httptest.NewUnstartedServer(answer)
		s.Listener.Close()
		s.Listener = l
		s.Start()
		t.Cleanup(s.Close)
	}
}

// TestBalancer_QueriesAvoidAFrozenReplica checks that both load balancers retry a router's query on another replica if
// the first one hangs, even if its health checks still succeed.
func TestBalancer_QueriesAvoidAFrozenReplica(t *testing.T) {
	t.Parallel()
	t.Run("default buffer", func(t *testing.T) { testQueriesAvoidAFrozenReplica(t, 8_000) })
	t.Run("large buffer", func(t *testing.T) {
		testQueriesAvoidAFrozenReplica(t, 128_000, "FRONT_BUFFER_BYTES=1048576")
	})
}

func testQueriesAvoidAFrozenReplica(t *testing.T, tokens int, env ...string) {
	t.Parallel()
	for name, start := range map[string]func(t *testing.T, o BalancerOptions) (url string){
		"for MP servers": func(t *testing.T, o BalancerOptions) string {
			return startCoordinatorBalancer(t, o, o.Ports.peer)
		},
		"for both kinds": func(t *testing.T, o BalancerOptions) string {
			o.Env = append(o.Env, "FRONT_COORDINATOR_PORT="+strconv.Itoa(o.Ports.peer))
			lb, _ := startBalancerWith(t, o)
			return "http://" + lb.Addr(o.Ports.peer)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			o := BalancerNetwork(t)
			o.Env = env
			var frozen sync.Map // For each path, the replica that gets the first request never responds to it.
			serveAt(t, o, o.Ports.peer, func(w http.ResponseWriter, r *http.Request) {
				me := r.Context().Value(http.LocalAddrContextKey).(net.Addr).String()
				_, _ = io.Copy(io.Discard, r.Body) // net/http notices a disconnect only after the body is read.
				if first, _ := frozen.LoadOrStore(r.URL.Path, me); first == me && r.Method == http.MethodPost {
					select {
					case <-r.Context().Done():
					case <-t.Context().Done():
					}
				}
			})
			balancer := start(t, o)
			Eventually(t, readyTimeout, "the load balancer answers", func() error {
				resp, err := http.Get(balancer + "/healthz")
				if err == nil {
					err = resp.Body.Close()
				}
				return err
			})
			client := http.Client{Timeout: time.Minute}
			var all sync.WaitGroup
			for _, path := range []string{
				"/query", "/directory/match", "/directory/lookup", "/directory/blend-lookup",
			} {
				all.Go(func() {
					body := strings.NewReader(strings.Repeat("123456, ", tokens))
					resp, err := client.Post(balancer+path, "application/json", body)
					if err != nil {
						t.Errorf("%s: %v", path, err)
						return
					}
					resp.Body.Close()
					if resp.StatusCode != http.StatusOK {
						t.Errorf("%s: %s", path, resp.Status)
					}
				})
			}
			all.Wait()
		})
	}
}

// TestBalancer_ForwardsClientAddress checks that the load balancer for both planes sets X-Forwarded-For. If two MP
// servers register the same address, the replicas need the clients' addresses to tell two machines from a restart.
func TestBalancer_ForwardsClientAddress(t *testing.T) {
	t.Parallel()
	o := BalancerNetwork(t)
	o.Env = []string{"FRONT_COORDINATOR_PORT=" + strconv.Itoa(o.Ports.peer)} // fake replicas do not use it
	serveAt(t, o, o.Ports.peer, func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, r.Header.Get("X-Forwarded-For"))
	})
	lb, _ := startBalancerWith(t, o)
	Eventually(t, readyTimeout, "the client's address reaches a replica", func() error {
		status, who := doRequest(t, http.MethodGet, "http://"+lb.Addr(o.Ports.peer)+"/instances", "")
		if net.ParseIP(who) == nil {
			return fmt.Errorf("%d, X-Forwarded-For: %q", status, who)
		}
		return nil
	})
}

// TestBalancer_MPServers checks that MP servers that know only the load balancer lose no events while each replica is
// killed in turn, and that lookups through it find their prompts.
func TestBalancer_MPServers(t *testing.T) {
	t.Parallel()
	o := BalancerNetwork(t)
	HAProxy(t)
	c := StartCluster(t, 3, ClusterOptions{balancer: &o, Coordinator: true})
	balancer := startCoordinatorBalancer(t, o, o.Ports.REST)
	f, err := simserver.NewFleet(simserver.FleetOptions{Servers: 6, Seed: 1,
		Server: simserver.Options{Coordinators: []string{balancer}, Ranks: 2, Capacity: 1000, Heartbeat: time.Second,
			Flush: 100 * time.Millisecond, Patience: readyTimeout}})
	if err == nil {
		err = f.Start(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	prompt := func(n int) (ids []int64) {
		for i := range 512 {
			ids = append(ids, int64(1000*n+i))
		}
		return ids
	}
	stored := 0
	for _, r := range c.Replicas() {
		r.Kill()
		for began := time.Now(); time.Since(began) < 2*time.Second; time.Sleep(20 * time.Millisecond) {
			f.Server(stored % 6).Serve(prompt(stored))
			stored++
		}
		r.Restart()
		c.Converge()
	}
	for n := range stored {
		body, err := json.Marshal(map[string]any{"model_name": "sim", "world_size": 2, "token_ids": prompt(n)})
		if err != nil {
			t.Fatal(err)
		}
		Eventually(t, readyTimeout, "a prompt is found through the load balancer", func() error {
			status, answer := doRequest(t, http.MethodPost, balancer+"/directory/match", string(body))
			var v struct {
				Instances []struct {
					ID     string `json:"instance_id"`
					Tokens int
				}
			}
			err := json.Unmarshal([]byte(answer), &v)
			if err != nil || len(v.Instances) != 1 || v.Instances[0].ID != fmt.Sprint("mp-", n%6) ||
				v.Instances[0].Tokens != 512 {
				return fmt.Errorf("prompt %d of %d: %d %s, %w", n, stored, status, answer, err)
			}
			return nil
		})
	}
	t.Logf("%d prompts, %+v", stored, f.Stats())
	if err := f.Stop(); err != nil {
		t.Error(err)
	}
	if st := f.Stats(); st.Lost > 0 || st.Registered != 6 {
		t.Errorf("%+v", st)
	}
}

// The proxy must neither time out nor repeat a deregistration that waits for the server's peers.
func TestBalancer_HoldsDeregistration(t *testing.T) {
	t.Parallel()
	o := BalancerNetwork(t)
	HAProxy(t)
	c := StartCluster(t, 3, ClusterOptions{balancer: &o, Coordinator: true})
	balancer := startCoordinatorBalancer(t, o, o.Ports.REST)

	// The peer keeps server a for longer than the load balancer waits for a lookup.
	const peerDelay = 4 * time.Second
	var dropAt atomic.Pointer[time.Time]
	for _, id := range []string{"a", "b"} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			peer := "a"
			if at := dropAt.Load(); at != nil && time.Now().After(*at) {
				peer = "other"
			}
			fmt.Fprintf(w, `{"p2p_peers":[%q]}`, peer)
		}))
		t.Cleanup(server.Close)
		registration := fmt.Sprintf(`{"instance_id":%q,"ip":"127.0.0.1","http_port":%d,"mq_port":%[2]d,`+
			`"p2p_advertised_url":"%[1]s:1"}`, id, server.Listener.Addr().(*net.TCPAddr).Port)
		Eventually(t, readyTimeout, "a server registers through the load balancer", func() error {
			resp, err := http.Post(balancer+"/instances", "application/json", strings.NewReader(registration))
			if err != nil {
				return err
			}
			resp.Body.Close()
			if resp.StatusCode != http.StatusOK {
				return errors.New(resp.Status)
			}
			return nil
		})
	}
	c.Converge()

	at := time.Now().Add(peerDelay)
	dropAt.Store(&at)
	status, body := doRequest(t, http.MethodDelete, balancer+"/instances/a", "")
	if early := time.Until(at); status != http.StatusNoContent || early > 0 {
		t.Errorf("got %d %s, %v before the peer has dropped the server; want 204 afterwards", status, body, early)
	}
	Eventually(t, readyTimeout, "the server leaves the list", func() error {
		_, list := doRequest(t, http.MethodGet, balancer+"/instances", "")
		if strings.Contains(list, `"instance_id":"a"`) {
			return errors.New(list)
		}
		return nil
	})
}
