package e2e

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/lmcache"
)

var writeReleased = flag.String("e2e.write-released", "",
	"record the release with this commit (12 digits) in testdata/released")

// TestReleased_WriteData writes the data directories of the newest release, with its own binary.
func TestReleased_WriteData(t *testing.T) {
	if *writeReleased == "" {
		t.Skip("only with -e2e.write-released COMMIT")
	}
	binary := Released(t, *writeReleased)
	for _, store := range []string{"bolt", "wal"} {
		t.Run(store, func(t *testing.T) {
			t.Parallel()
			c := StartCluster(t, 3, ClusterOptions{Binary: binary, Args: []string{"--log-store", store, "--max-syncs",
				"32", "--full-sync-timeout", "20s", "--worker-deadline", "2s", "--raft-multiplier", "5"}})
			c.AwaitMembers(3)
			rare := newRareWorker(t, c)
			mpFleet, url := simulateMP(t, binary, c)
			level3 := &level3Writer{t: t, binary: binary, url: url}
			level4, level5, level6 := level4Writer{level3}, level5Writer{level3}, level6Writer{level3}
			level7 := level7Writer{level6}
			level5.purge()
			level4.restore(c, rare)
			rare.begin()
			fleets := []*exec.Cmd{mpFleet, simulate(t, binary, c)}
			at := newClient(t, c.replicas[0])
			Eventually(t, readyTimeout, "the prompt", func() error {
				hits, err := at.lookup(releasedPrompt)
				if err == nil && len(hits) == 0 {
					err = errors.New("not found")
				}
				return err
			})
			c.everyCommand()
			lost := c.Followers()[0]
			lost.Kill() // with events on their way, so that there are gaps and full syncs
			lost.Restart()
			Eventually(t, 2*time.Minute, "a worker that is suspect", func() error {
				all, err := at.workers()
				if err == nil && all["quiet/1"].Liveness != "suspect" {
					err = fmt.Errorf("%+v", all["quiet/1"])
				}
				return err
			})
			rare.continues()
			c.writeLevel8("marked-in-snapshot", 800_000)
			c.writeLevel9("plugin-in-snapshot", 1_000_000)
			c.writeLevel10("unpinned-in-snapshot", 1_200_000)
			c.writeLevel11("scoped-in-snapshot", 1_400_000)
			level6.beforeSnapshot()
			level7.beforeSnapshot()
			level4.beforeSnapshot()
			level3.beforeSnapshot()
			level5.beforeSnapshot()
			for _, r := range c.replicas {
				c.mustPost(r, http.StatusOK, "/admin/snapshot", nil)
			}
			rare.failMove()
			c.writeLevel8("marked-in-log", 900_000)
			c.writeLevel9("plugin-in-log", 1_100_000)
			c.writeLevel10("unpinned-in-log", 1_300_000)
			c.writeLevel11("scoped-in-log", 1_500_000)
			level6.afterSnapshot()
			level7.afterSnapshot()
			level5.afterSnapshot()
			level4.afterSnapshot()
			level3.afterSnapshot()
			if store == "bolt" {
				level3.writeBackup()
			}
			rare.leaveSyncOpen()
			for _, fleet := range fleets {
				if err := fleet.Process.Kill(); err != nil {
					t.Fatal(err)
				}
				_ = fleet.Wait()
			}
			c.Converge()
			prompt, shown, err := answersOfRelease(at)
			if err != nil {
				t.Fatal(err)
			}
			s, err := c.Status(c.replicas[0])
			if err != nil {
				t.Fatal(err)
			}
			responses := level3.responses()
			servers := level3.serverIDs()
			level5.addResponses(responses)
			chunks := level5.tokenIDs()
			level6.addResponses(responses)
			level7.addResponses(responses)
			for _, r := range c.replicas {
				r.Kill()
			}
			index, digest := inspectDigest(t, binary, c.replicas[0].DataDir)
			text, err := json.MarshalIndent(releasedDir{
				LogStore: store, NodeID: s.NodeID, Index: index, Digest: digest, Prompt: prompt,
				Shown: shown, Servers: servers, Coordinator: responses, Chunks: chunks,
			}, "", " ")
			if err != nil {
				t.Fatal(err)
			}
			name := filepath.Join(releasedData, *writeReleased+"-"+store)
			if err := errors.Join(os.MkdirAll(releasedData, 0o755),
				os.WriteFile(name+".json", append(text, '\n'), 0o644)); err != nil {
				t.Fatal(err)
			}
			if out, err := exec.Command("tar", "-cSzf", name+".tar.gz", "--owner=0", "--group=0", "-C",
				c.replicas[0].DataDir, ".").CombinedOutput(); err != nil {
				t.Fatalf("pack: %v %s", err, out)
			}
		})
	}
}

// inspectDigest returns the last index of a stopped replica and its digest there. Running jobs write to the log until
// the replica stops, so a digest from before that may be outdated.
func inspectDigest(t *testing.T, binary, dir string) (index uint64, digest string) {
	t.Helper()
	var state releasedDir
	out, err := exec.Command(binary, "inspect", "--json", dir).Output()
	if err == nil {
		err = json.Unmarshal(out, &state)
	}
	if err != nil {
		t.Fatalf("inspect %s: %v", dir, err)
	}
	return state.Index, state.Digest
}

// simulateMP lets a replica serve MP servers, too, and runs some that store, pin and have quotas.
// It returns the simulator and the URL of the replica's port for MP servers.
func simulateMP(t *testing.T, binary string, c *Cluster) (*exec.Cmd, string) {
	t.Helper()
	port, r := FreePorts(t, 1), c.replicas[2]
	r.Terminate()
	r.Relaunch(append(slices.Clone(r.opts.Args), "--coordinator-port", fmt.Sprint(port))...)
	r.AwaitReady()
	url := "http://" + addr(port)
	cmd := start(t, binary, "simulate", "--mp", "--coordinator", url, "--ip", loopback, "--instances", "3",
		"--ranks", "2",
		"--rate", "3", "--salt", "tenant", "--heartbeat", "200ms", "--prompt", "0..1023")
	for _, args := range [][]string{
		{"quota", "tenant", "1"}, {"quota", "_default", "2"}, {"pin", "--tokens", "0..1023"},
	} {
		Eventually(t, readyTimeout, args[0], func() error {
			out, err := exec.Command(binary, append(args, "--addr", url)...).CombinedOutput()
			if err != nil {
				err = fmt.Errorf("%w: %s", err, out)
			}
			return err
		})
	}
	return cmd, url
}

// simulate runs the release's own simulated fleet.
func simulate(t *testing.T, binary string, c *Cluster) *exec.Cmd {
	t.Helper()
	var pull, reply []string
	for _, r := range c.replicas {
		pull, reply = append(pull, r.PullAddr()), append(reply, r.ReplyAddr())
	}
	return start(t, binary, "simulate", "--pull", strings.Join(pull, ","), "--reply", strings.Join(reply, ","),
		"--ip", loopback,
		"--instances", "3", "--ranks", "2", "--rate", "3", "--capacity", "0", "--heartbeat", "200ms",
		"--prompt", "0..1023")
}

func start(t *testing.T, binary string, args ...string) *exec.Cmd {
	t.Helper()
	cmd := exec.Command(binary, args...)
	cmd.Env, cmd.SysProcAttr = cleanEnv(), sysProcAttr()
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Process.Kill() })
	return cmd
}

// everyCommand sends one command of each kind.
func (c *Cluster) everyCommand() {
	c.t.Helper()
	at := c.replicas[1]
	first := releasedPrompt[:256]
	c.mustPost(at, http.StatusOK, "/pin",
		map[string]any{"event_id": "pin-1", "instance_id": "sim-0", "location": "LocalCPUBackend", "tokens": first})
	c.mustPost(at, http.StatusOK, "/move",
		map[string]any{"event_id": "move-1", "old_position": []string{"sim-0", "LocalCPUBackend"},
			"new_position": []string{"sim-1", "LocalCPUBackend"}, "tokens": first})
	c.mustPost(at, http.StatusOK, "/clear",
		map[string]any{"event_id": "clear-1", "instance_id": "sim-2", "location": "LocalCPUBackend"})
}

// rareWorker sends what real fleets send only now and then.
type rareWorker struct {
	t    *testing.T
	c    *Cluster
	zctx *zmq.Context
	ask  *dealer
	port *zmq.Socket // for its peers, which never get an answer
}

func newRareWorker(t *testing.T, c *Cluster) *rareWorker {
	t.Helper()
	zctx, err := zmq.NewContext()
	if err != nil {
		t.Fatal(err)
	}
	port, err := zctx.NewSocket(zmq.REP)
	if err == nil {
		err = port.Bind("tcp://" + loopback + ":*")
	}
	if err != nil {
		t.Fatal(err)
	}
	w := &rareWorker{t: t, c: c, zctx: zctx, ask: &dealer{zctx: zctx, addr: c.replicas[0].ReplyAddr()}, port: port}
	t.Cleanup(func() {
		if err := errors.Join(w.ask.close(), port.Close(), zctx.Term()); err != nil {
			t.Error(err)
		}
	})
	return w
}

func (w *rareWorker) request(d *dealer, m lmcache.Message) {
	w.t.Helper()
	if _, err := d.request(lmcache.Append(nil, m), 10*time.Second); err != nil {
		w.t.Fatalf("%s: %v", m.Type(), err)
	}
}

// push sends messages to a replica and waits until they are applied everywhere.
func (w *rareWorker) push(at int, messages ...lmcache.Message) {
	w.t.Helper()
	c := newClient(w.t, w.c.replicas[at])
	count := func() float64 {
		n, err := c.metric(`lmcache:cache_controller_pull_socket_message_count{role="controller"}`)
		if err != nil {
			w.t.Fatal(err)
		}
		return n
	}
	sock, err := connect(w.zctx, zmq.PUSH, w.c.replicas[at].PullAddr())
	if err != nil {
		w.t.Fatal(err)
	}
	defer sock.Close()
	before := count()
	for _, m := range messages {
		if _, err := sock.SendBytes(lmcache.Append(nil, m), 0); err != nil {
			w.t.Fatal(err)
		}
	}
	Eventually(w.t, readyTimeout, "messages read", func() error {
		if n := count() - before; n < float64(len(messages)) {
			return fmt.Errorf("%v of %d", n, len(messages))
		}
		return nil
	})
	time.Sleep(200 * time.Millisecond) // batches are flushed within milliseconds
}

const rareLocation = "LocalCPUBackend"

func rareOps(location string, first int64, kind lmcache.OpKind, keys ...lmcache.Key) lmcache.Message {
	m := &lmcache.BatchedKVOperationMsg{InstanceID: "rare", WorkerID: 7, Location: location}
	for i, k := range keys {
		m.Operations = append(m.Operations, lmcache.KVOp{Kind: kind, Key: k, Seq: first + int64(i)})
	}
	return m
}

// begin registers workers, one of them by a heartbeat alone, and stores something with
// numbers of every kind.
func (w *rareWorker) begin() {
	w.t.Helper()
	peer, err := w.port.GetLastEndpoint()
	if err != nil {
		w.t.Fatal(err)
	}
	peer = strings.TrimPrefix(peer, "tcp://")
	w.request(w.ask, &lmcache.RegisterMsg{InstanceID: "rare", WorkerID: 7, IP: loopback, Port: 9, PeerInitURL: &peer})
	beats := &dealer{zctx: w.zctx, addr: w.c.replicas[0].HeartbeatAddr()}
	// It needs an address of its own, or commands for it are refused without a record.
	w.request(beats,
		&lmcache.HeartbeatMsg{InstanceID: "quiet", WorkerID: 1, IP: loopback, Port: int64(FreePorts(w.t, 1))})
	if err := beats.close(); err != nil {
		w.t.Error(err)
	}
	w.push(0,
		rareOps(rareLocation, 0, lmcache.Admit, 1, 2, 3, 4, 5, 6),
		rareOps("one", 0, lmcache.Admit, 1),
		rareOps("unnumbered", 0, lmcache.Admit, 1),
		rareOps("unnumbered", 0, lmcache.Admit, 2))
	w.push(1, rareOps(rareLocation, 9, lmcache.Admit, 10, 11)) // 6 to 8 are on another way
	w.push(0, rareOps(rareLocation, 6, lmcache.Admit, 7))
	w.startSync("one", "sync-1", 2, 1)
	w.push(1,
		rareOps(rareLocation, 20, lmcache.Admit, 21),
		&lmcache.FullSyncBatchMsg{InstanceID: "rare", WorkerID: 7, Location: "one", SyncID: "sync-1",
			Keys: []lmcache.Key{1, 2}},
		&lmcache.FullSyncEndMsg{InstanceID: "rare", WorkerID: 7, Location: "one", SyncID: "sync-1", ActualTotalKeys: 2})
	w.startSync(rareLocation, "sync-2", 2, 1) // which is given up
}

// continues lets more events come late, and sends a command that nobody answers.
func (w *rareWorker) continues() {
	w.t.Helper()
	w.push(0, rareOps(rareLocation, 7, lmcache.Admit, 8))
	status, answer, err := w.c.Post(w.c.replicas[1], "/clear",
		map[string]any{"event_id": "clear-2", "instance_id": "quiet", "location": rareLocation})
	if err != nil || status != http.StatusGatewayTimeout {
		w.t.Fatalf("a command for a worker that is gone: %d %s %v", status, answer, err)
	}
}

// leaveSyncOpen begins a full sync that does not end.
func (w *rareWorker) leaveSyncOpen() {
	w.t.Helper()
	w.startSync(rareLocation, "sync-3", 9, 3)
	w.push(1,
		&lmcache.FullSyncBatchMsg{InstanceID: "rare", WorkerID: 7, Location: rareLocation, SyncID: "sync-3", BatchID: 1,
			Keys: []lmcache.Key{30, 31}},
		&lmcache.FullSyncEndMsg{InstanceID: "rare", WorkerID: 7, Location: rareLocation, SyncID: "sync-3",
			ActualTotalKeys: 9},
		rareOps(rareLocation, 21, lmcache.Evict, 30),
		rareOps(rareLocation, 40, lmcache.Admit, 41))
}

// failMove runs a move whose destination never reports the chunks. It takes 10 s to fail.
func (w *rareWorker) failMove() {
	w.t.Helper()
	w.c.startScriptedWorker("taker", tokenSequence(700_000, 256), nil)
	w.c.startScriptedWorker("mover", releasedPrompt, map[string]simworker.Scripted{
		"MoveWorkerMsg": {Message: &lmcache.MoveWorkerRetMsg{NumTokens: 256}},
	})
	w.c.mustPost(w.c.replicas[1], http.StatusBadGateway, "/move",
		map[string]any{"event_id": "move-2", "old_position": []string{"mover", rareLocation},
			"new_position": []string{"taker", rareLocation}, "tokens": releasedPrompt[:256]})
}

// startScriptedWorker starts a worker that holds a prompt, and waits until lookups find it.
func (c *Cluster) startScriptedWorker(instance string, prompt []int64, script map[string]simworker.Scripted) {
	c.t.Helper()
	c.startWorkerWith(prompt, simworker.Options{Instance: instance, Script: script})
}

// startWorkerWith starts a worker at the first replica, and waits until lookups find the prompt on it.
func (c *Cluster) startWorkerWith(prompt []int64, opts simworker.Options) {
	c.t.Helper()
	at, instance := c.replicas[0], opts.Instance
	opts.Pull, opts.Reply = at.PullAddr(), at.ReplyAddr()
	if opts.Peers == nil {
		opts.Peers = &simworker.Peers{}
	}
	worker, err := simworker.New(opts)
	if err == nil {
		err = worker.Start(c.t.Context())
	}
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() {
		if err := worker.Kill(); err != nil {
			c.t.Error(err)
		}
	})
	worker.Store(prompt)
	Eventually(c.t, readyTimeout, "the prompt of "+instance, func() error {
		hits, err := newClient(c.t, at).lookup(prompt)
		if err == nil && hits[instance] == 0 {
			err = fmt.Errorf("found at %v", hits)
		}
		return err
	})
}

func (w *rareWorker) startSync(location, id string, keys, batches int64) {
	w.t.Helper()
	w.request(w.ask, &lmcache.FullSyncStartMsg{InstanceID: "rare", WorkerID: 7, Location: location, SyncID: id,
		TotalKeys: keys, BatchCount: batches})
}
