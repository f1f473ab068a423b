package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// relayed is a kvctrld relay that can be killed and started again.
type relayed struct {
	t         *testing.T
	dir, addr string
	replicas  string
	proc      *process
}

func (r *relayed) start() {
	r.t.Helper()
	var err error
	r.proc, err = launch(Binary(r.t), []string{"relay", "--coordinator", r.replicas, "--listen", r.addr, "--data-dir",
		r.dir}, nil, filepath.Join(r.dir, "..", "relay.log"), "")
	if err != nil {
		r.t.Fatal(err)
	}
	Eventually(r.t, formTimeout, "start of the relay", func() error {
		status, answer := doRequest(r.t, http.MethodGet, "http://"+r.addr+"/relay/healthz", "")
		if status != http.StatusOK {
			return errors.New(answer)
		}
		return nil
	})
}

func (r *relayed) kill() {
	r.t.Helper()
	if err := r.proc.killGroup(); err != nil {
		r.t.Fatal(err)
	}
	<-r.proc.done
}

// streamOf returns the state of a server's event stream, as a coordinator reports it.
func streamOf(t *testing.T, url, id string) (s struct {
	Last    int  `json:"last_seq"`
	Gap     bool `json:"gap_detected"`
	Missing int  `json:"missing_batches"`
}) {
	t.Helper()
	_, answer := doRequest(t, http.MethodGet, url+"/status", "")
	var status struct {
		Ingest struct{ Streams map[string]json.RawMessage }
	}
	if json.Unmarshal([]byte(answer), &status) == nil && status.Ingest.Streams[id] != nil {
		if err := json.Unmarshal(status.Ingest.Streams[id], &s); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

// Every event that the relay has acknowledged must reach the Raft log, even if the relay is killed, or if a leader with
// events in memory is killed or hangs.
//
//test:race nightly
func TestRelay_LosesNothing(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true})
	dir := filepath.Join(t.TempDir(), "spool")
	r := &relayed{t: t, dir: dir, addr: fmt.Sprintf("127.0.0.1:%d", FreePorts(t, 1)), replicas: c.Leader().URL("")}
	r.start()
	defer func() { r.kill() }()
	Eventually(t, formTimeout, "the relay to learn the other replicas", func() error {
		saved, err := os.ReadFile(filepath.Join(dir, "replicas.json"))
		for _, replica := range c.Replicas() {
			if err == nil && !strings.Contains(string(saved), replica.URL("")) {
				err = fmt.Errorf("%s lacks %s", saved, replica.URL(""))
			}
		}
		return err
	})
	url, seq := "http://"+r.addr, 0
	post := func() bool {
		status, _ := doRequest(t, http.MethodPost, url+"/events", fmt.Sprintf(
			`{"batches":[{"instance_id":"s1","incarnation":1750000000,"seq":%d,"event_type":"store","tier":"l1",`+
				`"backend":"dram","entries":[{"key":{"chunk_hash_hex":"%064x","model_name":"m",`+
				`"kv_rank":16777472}}]}]}`, seq+1, seq+1))
		if status == http.StatusOK {
			seq++
		}
		return status == http.StatusOK
	}
	for _, fault := range []string{"kill the leader", "kill the relay", "kill the leader", "pause the leader"} {
		for range 10 + rand.IntN(20) {
			if !post() {
				t.Fatal("the running relay refused an event")
			}
		}
		leader := c.Leader()
		switch fault {
		case "kill the leader":
			leader.Kill()
			for range 20 {
				post()
			}
			leader.Restart()
		case "kill the relay":
			r.kill()
			r.start()
		case "pause the leader":
			leader.Pause()
			for range 20 {
				post()
			}
			leader.Resume()
		}
		c.Await()
	}
	Eventually(t, formTimeout, "delivery", func() error {
		if s := streamOf(t, c.Leader().URL(""), "s1"); s.Last != seq || s.Gap || s.Missing != 0 {
			return fmt.Errorf("%+v, want everything up to %d", s, seq)
		}
		return nil
	})
}

// A new cluster imports the checkpoint of LMCache's coordinator, even if its leader is killed right after the start.
func TestCoordinator_WarmStart(t *testing.T) {
	t.Parallel()
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	files := filepath.Join(root, "coordinator", "lmckpt", "testdata")
	var want, got struct {
		Keys struct{ Total int } `json:"/directory/keys"`
	}
	text, err := os.ReadFile(filepath.Join(files, "answers-0.5.7.post1.json"))
	if err == nil {
		err = json.Unmarshal(text, &want)
	}
	if err != nil {
		t.Fatal(err)
	}
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true, Args: []string{
		"--checkpoint-path", filepath.Join(files, "checkpoint-0.5.7.post1"), "--metadata-path",
		filepath.Join(files, "metadata-0.5.7.post1.json"),
	}})
	leader := c.Leader()
	leader.Kill()
	leader.Restart()
	c.Await()
	for _, r := range c.Replicas() {
		Eventually(t, formTimeout, "warm start", func() error {
			_, answer := doRequest(t, http.MethodGet, r.URL("/directory/keys"), "")
			if err := json.Unmarshal([]byte(answer), &got.Keys); err != nil || got.Keys.Total != want.Keys.Total {
				return fmt.Errorf("%v, %.200s, want %d keys", err, answer, want.Keys.Total)
			}
			return nil
		})
	}
	// The chunk size is imported too.
	status, answer := doRequest(t, http.MethodPut, c.Leader().URL("/config/chunk-size"), `{"chunk_size":128}`)
	if status != http.StatusConflict || !strings.Contains(answer, "256") {
		t.Errorf("another chunk size: %d %s", status, answer)
	}
}
