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
	"strings"
	"sync"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
)

var writeReleased = flag.String("e2e.write-released", "",
	"record the release with this commit (12 digits) in testdata/released")

// maxRecordingSize limits each archive and backup, because Git keeps them forever.
const maxRecordingSize = 500_000

// TestReleased_WriteData writes the data directories and the backup of a release with its own binary. The release must
// have the same format level as this build.
func TestReleased_WriteData(t *testing.T) {
	if *writeReleased == "" {
		t.Skip("only with -e2e.write-released COMMIT")
	}
	for _, store := range []string{"bolt", "wal"} {
		t.Run(store, func(t *testing.T) {
			t.Parallel()
			r := startRecorder(t, *writeReleased, store)
			r.writeSnapshot()
			r.writeLog()
			if store == "bolt" {
				r.level3.writeBackup(registry.NewestLevel)
			}
			r.finish()
		})
	}
}

// recorder makes a cluster of a release store every kind of state.
type recorder struct {
	t             *testing.T
	commit, store string
	c             *Cluster
	rare          *rareWorker
	fleets        *recordedFleets

	level3 *level3Writer
	level4 level4Writer
	level5 level5Writer
	level6 level6Writer
	level7 level7Writer
}

func startRecorder(t *testing.T, commit, store string) *recorder {
	t.Helper()
	binary := Released(t, commit)
	c := StartCluster(t, 3, ClusterOptions{Binary: binary, Args: []string{"--log-store", store, "--max-syncs", "32",
		"--full-sync-timeout", "20s", "--worker-deadline", "2s", "--raft-multiplier", "5"}})
	c.AwaitMembers(3)
	c.awaitLevel(registry.NewestLevel)
	rare, fleets := newRareWorker(t, c), startRecordedFleets(c)
	w := &level3Writer{t: t, binary: binary, url: fleets.url}
	return &recorder{
		t: t, commit: commit, store: store, c: c, rare: rare, fleets: fleets,
		level3: w, level4: level4Writer{w}, level5: level5Writer{w}, level6: level6Writer{w},
		level7: level7Writer{level6Writer{w}},
	}
}

// run calls each step, and then lets the fleets serve requests.
func (r *recorder) run(steps ...func()) {
	r.t.Helper()
	for _, step := range steps {
		step()
		r.fleets.serve()
	}
}

// writeSnapshot stores every kind of state, and takes a snapshot.
func (r *recorder) writeSnapshot() {
	r.t.Helper()
	r.level3.run("quota", "tenant", "0.5")
	r.level3.run("quota", "_default", "2")
	r.level3.run("pin", "--tokens", "0..1023")
	r.run(r.level5.purge)
	r.run(func() { r.level4.restore(r.c, r.rare) })

	r.rare.begin()
	r.fleets.startEngines()
	r.fleets.serve()
	r.c.everyCommand()
	r.level3.startSilentServers("early")
	r.killLeaderDuringCommand()
	r.c.awaitSuspect("quiet/1")
	r.rare.sendLateEventAndTimeOut()

	r.writeWorkers("snapshot", 0)
	r.run(r.level6.beforeSnapshot)
	r.run(r.level7.beforeSnapshot)
	r.run(func() { r.level3.writeLevel14(1_800_000) })
	r.run(r.level4.beforeSnapshot)
	r.run(r.level3.beforeSnapshot)
	r.run(r.level5.beforeSnapshot)
	r.run(r.level4.fillPrefixStore)
	r.run(func() { r.level5.awaitSlot(r.c.replicas[0].DataDir) })
	for _, replica := range r.c.replicas {
		r.c.mustPost(replica, http.StatusOK, "/admin/snapshot", nil)
	}
	r.level3.deregister(fillerServer)
}

// killLeaderDuringCommand leaves an interrupted command. The engines lose events meanwhile, so that there are gaps and
// full syncs.
func (r *recorder) killLeaderDuringCommand() {
	r.t.Helper()
	prompt := tokenSequence(600_000, 256)
	r.c.startScriptedWorker("hung", prompt, map[string]simworker.Scripted{"PinWorkerMsg": {Delay: time.Hour}})
	leader := r.c.Leader()
	var request sync.WaitGroup
	request.Go(func() {
		pin := map[string]any{"event_id": "pin-2", "instance_id": "hung", "location": rareLocation, "tokens": prompt}
		_, _, _ = r.c.Post(leader, "/pin?timeout=30s", pin) // The connection breaks.
	})
	Eventually(r.t, readyTimeout, "a running command", func() error {
		_, body := doRequest(r.t, http.MethodGet, leader.URL("/events/pin-2"), "")
		if !strings.Contains(body, `"running"`) {
			return fmt.Errorf("got %s", body)
		}
		return nil
	})
	leader.Kill()
	request.Wait()
	for instance := range recordedInstances {
		r.fleets.engines.Worker(instance, 0).Store(prompt)
	}
	leader.Restart()
	r.c.Await()
}

// writeLog stores every kind of state again, so that the log after the snapshot has it too.
func (r *recorder) writeLog() {
	r.t.Helper()
	r.level3.reportKey("early-unregistered", 2, "l1", "") // It returns.
	r.level3.startSilentServers("late")
	replaceL1 := r.level4.loseReports()
	r.rare.moveWithoutArrival()
	r.writeWorkers("log", 100_000)
	r.run(r.level6.afterSnapshot)
	replaceL1()
	r.run(r.level7.afterSnapshot)
	r.run(func() { r.level3.writeLevel14(1_900_000) })
	r.run(r.level5.afterSnapshot)
	r.run(r.level4.afterSnapshot)
	r.run(r.level3.afterSnapshot)
}

// writeWorkers adds what the levels from 8 on introduced for engines. Their names end in place, and offset is added to
// their token IDs.
func (r *recorder) writeWorkers(place string, offset int64) {
	r.t.Helper()
	r.run(func() { r.c.writeLevel8("marked-in-"+place, 800_000+offset) })
	r.run(func() { r.c.writeLevel9("plugin-in-"+place, 1_000_000+offset) })
	r.run(func() { r.c.writeLevel10("unpinned-in-"+place, 1_200_000+offset) })
	r.run(func() { r.c.writeLevel11("scoped-in-"+place, 1_400_000+offset) })
	r.run(func() { r.c.writeLevel12("versioned-in-"+place, 1_600_000+offset) })
	r.run(func() { r.rare.registerRepeatedly("repeated-in-" + place) })
}

// finish adds the state that would not last, stops the cluster, and saves the first replica's data directory with the
// release's responses.
func (r *recorder) finish() {
	r.t.Helper()
	r.rare.leaveSyncOpen()
	r.fleets.kill()
	r.c.Converge()
	first := r.c.replicas[0]
	data := r.describe(first)
	for _, replica := range r.c.replicas {
		replica.Kill()
	}
	data.Index, data.Digest = inspectDigest(r.t, r.level3.binary, first.DataDir)
	description, err := json.MarshalIndent(data, "", " ")
	if err != nil {
		r.t.Fatal(err)
	}
	name := filepath.Join(releasedData, r.commit+"-"+r.store)
	archive := packDirectory(r.t, first.DataDir)
	if err := errors.Join(os.WriteFile(name+".tar.gz", archive, 0o644),
		os.WriteFile(name+".json", append(description, '\n'), 0o644)); err != nil {
		r.t.Fatal(err)
	}
}

// describe returns the responses that later builds must reproduce from a replica's data.
func (r *recorder) describe(replica *Replica) releasedDir {
	r.t.Helper()
	prompt, shown, err := answersOfRelease(newClient(r.t, replica))
	if err != nil {
		r.t.Fatal(err)
	}
	status, err := r.c.Status(replica)
	if err != nil {
		r.t.Fatal(err)
	}
	data := releasedDir{LogStore: r.store, NodeID: status.NodeID, Prompt: prompt, Shown: shown,
		Coordinator: r.level3.responses(), Servers: r.level3.serverIDs()}
	r.level5.addResponses(data.Coordinator)
	data.Chunks = r.level5.tokenIDs()
	r.level6.addResponses(data.Coordinator)
	r.level7.addResponses(data.Coordinator)
	return data
}

// packDirectory returns a compressed archive of a directory. It packs a sparse copy, because most of a log is zeros.
func packDirectory(t *testing.T, dir string) []byte {
	t.Helper()
	sparse := filepath.Join(t.TempDir(), "data")
	if out, err := exec.Command("cp", "-a", "--sparse=always", dir, sparse).CombinedOutput(); err != nil {
		t.Fatalf("copy %s: %v %s", dir, err, out)
	}
	archive, err := exec.Command("tar", "-cSz", "--owner=0", "--group=0", "-C", sparse, ".").Output()
	if err != nil {
		t.Fatalf("pack %s: %v", dir, err)
	}
	if len(archive) > maxRecordingSize {
		t.Fatalf("the archive has %d bytes, want at most %d", len(archive), maxRecordingSize)
	}
	return archive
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

// rareWorker sends the messages that are rare in a real fleet, such as reordered events and unfinished full syncs.
type rareWorker struct {
	t    *testing.T
	c    *Cluster
	zctx *zmq.Context
	ask  *dealer
	port *zmq.Socket // its P2P port, which never replies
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

// push sends messages to the replica with index at, and waits until they are applied everywhere.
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

// rareOps returns a batch with one operation for each key. The sequence numbers count up from first.
func rareOps(location string, first int64, kind lmcache.OpKind, keys ...lmcache.Key) lmcache.Message {
	m := &lmcache.BatchedKVOperationMsg{InstanceID: "rare", WorkerID: 7, Location: location}
	for i, k := range keys {
		m.Operations = append(m.Operations, lmcache.KVOp{Kind: kind, Key: k, Seq: first + int64(i)})
	}
	return m
}

// begin registers two workers, one of them by a heartbeat alone. It then sends events whose sequence numbers are
// consecutive, repeated and reordered, and completes one of two full syncs.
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
	w.push(1, rareOps(rareLocation, 9, lmcache.Admit, 10, 11)) // This overtakes the sequence numbers 6 to 8.
	w.push(0, rareOps(rareLocation, 6, lmcache.Admit, 7))
	w.startSync("one", "sync-1", 2, 1)
	w.push(1,
		rareOps(rareLocation, 20, lmcache.Admit, 21),
		&lmcache.FullSyncBatchMsg{InstanceID: "rare", WorkerID: 7, Location: "one", SyncID: "sync-1",
			Keys: []lmcache.Key{1, 2}},
		&lmcache.FullSyncEndMsg{InstanceID: "rare", WorkerID: 7, Location: "one", SyncID: "sync-1", ActualTotalKeys: 2})
	w.startSync(rareLocation, "sync-2", 2, 1) // This sync is abandoned.
}

// sendLateEventAndTimeOut delivers another overtaken event, and sends a command that times out.
func (w *rareWorker) sendLateEventAndTimeOut() {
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

// moveWithoutArrival runs a move whose destination never reports the chunks.
func (w *rareWorker) moveWithoutArrival() {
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
	at := c.replicas[0]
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
	c.awaitPromptOn(opts.Instance, prompt)
}

// awaitPromptOn waits until lookups at the first replica find a prompt on an instance.
func (c *Cluster) awaitPromptOn(instance string, prompt []int64) {
	c.t.Helper()
	at := newClient(c.t, c.replicas[0])
	Eventually(c.t, readyTimeout, "the prompt of "+instance, func() error {
		hits, err := at.lookup(prompt)
		if err == nil && hits[instance] == 0 {
			err = fmt.Errorf("found at %v", hits)
		}
		return err
	})
}

// awaitSuspect waits until the first replica lists a worker, given as INSTANCE/RANK, as suspect.
func (c *Cluster) awaitSuspect(worker string) {
	c.t.Helper()
	at := newClient(c.t, c.replicas[0])
	Eventually(c.t, 2*time.Minute, worker+" to become suspect", func() error {
		all, err := at.workers()
		if err == nil && all[worker].Liveness != "suspect" {
			err = fmt.Errorf("got %+v", all[worker])
		}
		return err
	})
}

func (w *rareWorker) startSync(location, id string, keys, batches int64) {
	w.t.Helper()
	w.request(w.ask, &lmcache.FullSyncStartMsg{InstanceID: "rare", WorkerID: 7, Location: location, SyncID: id,
		TotalKeys: keys, BatchCount: batches})
}
