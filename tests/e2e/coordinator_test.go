package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// doRequest sends a request as LMCache's MP servers do: to one address, without following redirects.
func doRequest(t *testing.T, method, url, body string) (status int, respBody string) {
	t.Helper()
	req, err := http.NewRequest(method, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := (&http.Client{Timeout: requestTimeout}).Do(req)
	if err != nil {
		return 0, err.Error()
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		return 0, err.Error()
	}
	return resp.StatusCode, string(b)
}

// doWhenAvailable is like doRequest, but repeats the request while an election causes a 503. It must be idempotent.
func doWhenAvailable(t *testing.T, method, url, body string) (status int, respBody string) {
	t.Helper()
	Eventually(t, formTimeout, method+" "+url, func() error {
		status, respBody = doRequest(t, method, url, body)
		if status == http.StatusServiceUnavailable {
			return errors.New(respBody)
		}
		return nil
	})
	return status, respBody
}

// registerMP registers an MP server with the coordinator at url. Nothing listens on the server's port.
func registerMP(t *testing.T, url, id string) {
	t.Helper()
	body := mpRegistration(id, FreePorts(t, 1))
	Eventually(t, formTimeout, "registration of "+id, func() error {
		status, respBody := doRequest(t, http.MethodPost, url+"/instances", body)
		if status != http.StatusOK {
			return fmt.Errorf("status %d: %s", status, respBody)
		}
		return nil
	})
}

// mpRegistration gives each server its own address, because a new server replaces any other at the same one.
func mpRegistration(id string, port int) string {
	at := crc32.ChecksumIEEE([]byte(id))
	return fmt.Sprintf(`{"instance_id":%q,"ip":"127.%d.%d.%d","http_port":%d}`, id, at>>16&255, at>>8&255, at&255, port)
}

// listed returns the ids in GET /instances.
func listed(t *testing.T, url string) (ids []string) {
	t.Helper()
	status, respBody := doRequest(t, http.MethodGet, url+"/instances", "")
	var list struct {
		Instances []struct {
			ID string `json:"instance_id"`
		}
	}
	if err := json.Unmarshal([]byte(respBody), &list); err != nil || status != http.StatusOK {
		t.Fatalf("GET %s/instances: %d %s", url, status, respBody)
	}
	for _, i := range list.Instances {
		ids = append(ids, i.ID)
	}
	return ids
}

func awaitListed(t *testing.T, url string, want ...string) {
	t.Helper()
	Eventually(t, formTimeout, "the list of servers", func() error {
		if got := listed(t, url); !slices.Equal(got, want) {
			return fmt.Errorf("%v, want %v", got, want)
		}
		return nil
	})
}

// Servers stay registered when the leader is killed, the chunk size is confirmed all the time
// by every replica that is left, and a server that is silent expires.
//
//test:tier basic
func TestCoordinator_LeaderIsKilled(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3,
		ClusterOptions{Coordinator: true, Args: []string{"--instance-timeout", "15", "--health-check-interval", "1"}})
	leader, others := c.Roles()
	registerMP(t, leader.URL(""), "lives")
	registerMP(t, others[0].URL(""), "dies")
	const size = `{"chunk_size":256}`
	status, answer := doWhenAvailable(t, http.MethodPut, others[1].URL("/config/chunk-size"), size)
	if status != http.StatusOK {
		t.Fatalf("chunk size: %d %s", status, answer)
	}
	for _, r := range others {
		awaitListed(t, r.URL(""), "lives", "dies")
	}
	c.Converge() // Both followers need the chunk size to answer without a leader.
	leader.Kill()
	killed := time.Now()
	for _, r := range others {
		if got := listed(t, r.URL("")); len(got) != 2 {
			t.Errorf("right after the kill, %s lists %v", r.URL(""), got)
		}
	}
	living, end := context.WithCancel(t.Context())
	var forgotten atomic.Bool
	var beats sync.WaitGroup
	defer beats.Wait()
	defer end()
	beats.Go(func() {
		for beat := 0; tick(living, 100*time.Millisecond); beat++ {
			status, answer := doRequest(t, http.MethodPut, others[beat%2].URL("/instances/lives/heartbeat"), "")
			if status == http.StatusNotFound && !forgotten.Load() {
				t.Errorf("heartbeat: %s", answer)
			}
		}
	})
	for gone := false; !gone; {
		for _, r := range others {
			status, answer := doRequest(t, http.MethodPut, r.URL("/config/chunk-size"), size)
			if status != http.StatusOK {
				t.Fatalf("%v after the kill, the chunk size is answered %d %s", time.Since(killed), status, answer)
			}
		}
		gone = len(listed(t, others[0].URL(""))) == 1
		if time.Since(killed) > formTimeout {
			t.Fatal("the silent server does not expire")
		}
		time.Sleep(100 * time.Millisecond)
	}
	for _, r := range others {
		awaitListed(t, r.URL(""), "lives")
	}
	status, answer = doRequest(t, http.MethodPut, others[0].URL("/instances/dies/heartbeat"), "")
	if status != http.StatusNotFound {
		t.Errorf("heartbeat of the server that expired: %d %s", status, answer)
	}
	leader.Restart()
	c.Converge()
	url := others[0].URL("")
	awaitCLI(t, url, 0, []string{"MP servers: 1, chunk size 256"}, "status")
	wantCLI(t, url, 0, []string{"lives"}, "instances")
	wantCLI(t, url, 0, []string{"DIGEST"}, "digest")
	forgotten.Store(true)
	wantCLI(t, url, 0, []string{`"lives"`}, "forget", "lives")
	awaitListed(t, others[1].URL(""))
}

// A coordinator that was suspended does not count that time against the servers' heartbeats.
func TestCoordinator_Paused(t *testing.T) {
	t.Parallel()
	const timeout = 4 * time.Second
	r := Start(t, Options{Coordinator: true,
		Args: []string{"--instance-timeout", timeout.String(), "--health-check-interval", "0.25"}})
	began := time.Now()
	registerMP(t, r.URL(""), "a")
	r.Pause()
	const pause = timeout + time.Second
	time.Sleep(pause)
	r.Resume()
	r.AwaitReady()
	awaitListed(t, r.URL(""))
	// A busy machine only makes this time longer. Heartbeats are timed in whole seconds, which can shorten it.
	if awake := time.Since(began) - pause; awake < timeout/2 {
		t.Errorf("the server expired after the coordinator had run for %v, want about %v", awake, timeout)
	}
}

// Replicas of one cluster may be started either way, and the leader leads both planes.
//
//test:tier basic
func TestCoordinator_BesideServe(t *testing.T) {
	t.Parallel()
	port := FreePorts(t, 1)
	both := "http://" + addr(port)
	first := Start(t,
		Options{Args: []string{"--chunk-size", "16", "--hash", "builtin@0", "--coordinator-port", fmt.Sprint(port)}})
	second := Start(t, Options{Coordinator: true, Args: []string{"--join", first.URL("")}})
	third := Start(t, Options{Coordinator: true, Args: []string{"--join", second.URL("")}})
	registerMP(t, both, "mp")
	awaitListed(t, third.URL(""), "mp")

	var s Status
	Eventually(t, formTimeout, "three voters", func() error {
		_, answer := doRequest(t, http.MethodGet, second.URL("/admin/status"), "")
		if err := json.Unmarshal([]byte(answer), &s); err != nil {
			return err
		}
		if len(s.Nodes) != 3 || slices.ContainsFunc(s.Nodes, func(m StatusMember) bool { return !m.Voter }) {
			return fmt.Errorf("%+v", s.Nodes)
		}
		return nil
	})
	Eventually(t, formTimeout, "leadership of a coordinator", func() error {
		status, answer := doRequest(t, http.MethodPost, first.URL("/admin/transfer"),
			fmt.Sprintf(`{"node_id":%q}`, s.NodeID))
		if status != http.StatusOK {
			return fmt.Errorf("%d %s", status, answer)
		}
		return nil
	})
	w := startWorker(t, first, simworker.Options{Instance: "engine"})
	w.StoreKeys(simworker.LocalCPU, randomKeys(rand.New(rand.NewPCG(1, 1)), 100))
	Eventually(t, formTimeout, "a command through the coordinator that leads", func() error {
		status, answer := doRequest(t, http.MethodPost, first.URL("/clear"),
			`{"instance_id":"engine","location":"LocalCPUBackend"}`)
		if status != http.StatusOK {
			return fmt.Errorf("%d %s", status, answer)
		}
		return nil
	})
}
