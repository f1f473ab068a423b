package e2e

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

const (
	purgeChunkTokens  = 64
	purgePromptChunks = 4
)

// randomPrompts returns prompts of purgePromptChunks chunks whose token IDs occur nowhere else.
func randomPrompts(seed uint64, count int) (prompts [][]int64) {
	random := rand.New(rand.NewPCG(seed, 0))
	for range count {
		prompt := make([]int64, purgePromptChunks*purgeChunkTokens)
		for i := range prompt {
			prompt[i] = 70_000 + random.Int64N(60_000)
		}
		prompts = append(prompts, prompt)
	}
	return prompts
}

// tokenEncodings returns the token IDs packed into 3, 4 and 8 bytes, as varints, and as decimal text.
func tokenEncodings(ids []int64) [][]byte {
	var packed24, packed32, packed64, uvarints, varints, compactText, spacedText []byte
	for _, id := range ids {
		littleEndian := binary.LittleEndian.AppendUint64(nil, uint64(id))
		packed24 = append(packed24, littleEndian[:3]...)
		packed32 = append(packed32, littleEndian[:4]...)
		packed64 = append(packed64, littleEndian...)
		uvarints = binary.AppendUvarint(uvarints, uint64(id))
		varints = binary.AppendVarint(varints, id)
		compactText = fmt.Appendf(compactText, "%d,", id)
		spacedText = fmt.Appendf(spacedText, "%d, ", id)
	}
	return [][]byte{packed24, packed32, packed64, uvarints, varints, compactText, spacedText}
}

// filesWithTokens searches the paths recursively for the first four token IDs of any chunk of the prompts, in each of
// their tokenEncodings. It returns the names of the matching files, each starting with the base name of its path.
func filesWithTokens(t *testing.T, prompts [][]int64, paths ...string) (found []string) {
	t.Helper()
	var patterns [][]byte
	for chunk := range slices.Chunk(slices.Concat(prompts...), purgeChunkTokens) {
		patterns = append(patterns, tokenEncodings(chunk[:4])...)
	}
	for _, root := range paths {
		err := filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
			var content []byte
			if err == nil && !entry.IsDir() {
				content, err = os.ReadFile(path)
			}
			content = bytes.TrimRight(content, "\x00") // Logs are preallocated.
			if slices.ContainsFunc(patterns, func(pattern []byte) bool { return bytes.Contains(content, pattern) }) {
				name, _ := filepath.Rel(filepath.Dir(root), path)
				found = append(found, name)
			}
			if errors.Is(err, fs.ErrNotExist) { // A running replica has just replaced it.
				return nil
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	return found
}

// purgeFleet is a cluster with three MP servers. The first belongs to the tenant "leaver", and the others to "stayer".
type purgeFleet struct {
	*Cluster
	t     *testing.T
	fleet *simserver.Fleet
}

func startPurgeFleet(t *testing.T, args ...string) purgeFleet {
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true, Args: append(args, "--instance-timeout", "600")})
	o := simserver.Options{ChunkSize: purgeChunkTokens, ChunkBytes: 1 << 20, Heartbeat: time.Second,
		Flush: 100 * time.Millisecond, Patience: readyTimeout, PeerDiscovery: -1}
	for _, r := range c.Replicas() {
		o.Coordinators = append(o.Coordinators, r.URL(""))
	}
	fleet, err := simserver.NewFleet(simserver.FleetOptions{Servers: 3, Server: o,
		Configure: func(i int, o *simserver.Options) {
			o.Salt, o.MemoryOnly = "stayer", i > 0
			if i == 0 {
				o.Salt = "leaver"
			}
		}})
	if err == nil {
		err = fleet.Start(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = fleet.Stop() })
	return purgeFleet{Cluster: c, t: t, fleet: fleet}
}

// awaitKeys waits until every running replica lists a number of keys for a tenant.
func (f purgeFleet) awaitKeys(salt string, want int) {
	f.t.Helper()
	Eventually(f.t, readyTimeout, fmt.Sprint(salt, " has ", want, " keys"), func() error {
		for _, r := range f.Running() {
			_, body := doRequest(f.t, http.MethodPost, r.URL("/cache/purge-preview"), `{"cache_salt":"`+salt+`"}`)
			var preview struct{ Keys *int }
			if json.Unmarshal([]byte(body), &preview) != nil || preview.Keys == nil || *preview.Keys != want {
				return errors.New(body)
			}
		}
		return nil
	})
}

func (f purgeFleet) backup(name string) string {
	path := filepath.Join(f.t.TempDir(), name)
	wantCLI(f.t, f.urls(), 0, nil, "backup", path)
	return path
}

func (f purgeFleet) dataDirs() (dirs []string) {
	for _, r := range f.Replicas() {
		dirs = append(dirs, r.DataDir)
	}
	return dirs
}

// A tenant is purged while the leader is killed, and then all replicas crash. None of its token IDs is left in any
// file, and a drain of the other tenant, which needs the token IDs, saves everything.
func TestPurge_ErasesATenant(t *testing.T) {
	t.Parallel()
	f := startPurgeFleet(t)
	secret, shared, others := randomPrompts(1, 10), randomPrompts(2, 1), randomPrompts(3, 10)
	others = append(others, shared...)
	for _, prompt := range slices.Concat(secret, shared) {
		f.fleet.Server(0).Store(prompt)
	}
	for _, prompt := range others {
		f.fleet.Server(1).Store(prompt)
	}
	const keys = 11 * purgePromptChunks // Each tenant has ten prompts of its own, and the shared one.
	f.awaitKeys("leaver", 2*keys)       // in L1 and on disk
	f.awaitKeys("stayer", keys)
	pin := fmt.Sprintf(`{"model_name":"sim","world_size":1,"cache_salt":"leaver","token_ids":%s}`, asJSON(t, secret[0]))
	if status, body := doWhenAvailable(t, http.MethodPost, f.Leader().URL("/cache/pins"), pin); status != 200 {
		t.Fatalf("pin: %d %s", status, body)
	}
	for _, r := range f.Replicas() {
		wantCLI(t, r.URL(""), 0, nil, "snapshot")
		found := filesWithTokens(t, secret, r.DataDir)
		if len(found) < 2 || !strings.Contains(fmt.Sprint(found), "log.db") {
			t.Fatalf("before the purge, the search finds the token IDs in %v, want the log and a stored copy", found)
		}
	}
	if len(filesWithTokens(t, secret, f.backup("before"))) == 0 {
		t.Fatal("before the purge, the search finds no token IDs in a backup")
	}
	wantCLI(t, f.urls(), 0, []string{"mp-0/fs", "88 keys", "1 pin", "--force"},
		"purge", "--salt", "leaver", "--dry-run")
	wantCLI(t, f.urls(), 1, []string{"nothing was deleted", "--force"}, "purge", "--salt", "leaver", "--yes")
	f.awaitKeys("leaver", 2*keys)

	// Hold back the server's reports of its deletes, so that the purge cannot end before the leader is killed.
	f.fleet.Server(0).DelayReports(true)
	finished := make(chan struct{})
	go func() {
		defer close(finished)
		wantCLI(t, f.urls(), 0, []string{"deleted 88 keys", "released 1 pin", "succeeded", "earlier backups",
			"warning: mp-0/fs"}, "purge", "--salt", "leaver", "--force", "--yes", "--require-verified=false")
	}()
	defer func() { <-finished }()
	Eventually(t, readyTimeout, "the server has deleted the chunks", func() error {
		if left := len(f.fleet.Server(0).Contents()); left > 0 {
			return fmt.Errorf("%d are left", left)
		}
		return nil
	})
	leader := f.Leader()
	leader.Kill()
	leader.Restart()
	f.Await()
	f.fleet.Server(0).DelayReports(false)
	<-finished

	for _, r := range f.Replicas() {
		r.Kill()
	}
	if found := filesWithTokens(t, secret, f.dataDirs()...); len(found) > 0 {
		t.Errorf("after the purge, the token IDs are in %v", found)
	}
	for _, r := range f.Replicas() {
		r.Relaunch()
	}
	f.Await()
	after := f.backup("after")
	if found := filesWithTokens(t, secret, append(f.dataDirs(), after)...); len(found) > 0 {
		t.Errorf("after the restart, the token IDs are in %v", found)
	}
	if len(filesWithTokens(t, shared, after)) == 0 {
		t.Error("the token IDs of the prompt that both tenants had are gone")
	}
	wantCLI(t, f.urls(), 0, []string{"purge", "done", "88 keys"}, "events", "--kind", "purge")

	status, body := doWhenAvailable(t, http.MethodPost, f.Leader().URL("/instances/mp-1/drain"), `{"event_id":"drain"}`)
	if status != http.StatusAccepted {
		t.Fatalf("drain: %d %s", status, body)
	}
	Eventually(t, readyTimeout, "the drain has saved everything", func() error {
		_, body := doRequest(t, http.MethodGet, f.Leader().URL("/events/drain"), "")
		var drain struct {
			Status string
			Saved  float64 `json:"saved_fraction"`
			Copied int     `json:"copied_bytes"`
		}
		const wantBytes = keys << 20 // Each chunk has 1 MiB.
		err := json.Unmarshal([]byte(body), &drain)
		if err != nil || drain.Status != "done" || drain.Saved != 1 || drain.Copied != wantBytes {
			return errors.New(body)
		}
		return nil
	})
}

// A replica that is down during a purge erases when it returns, even if the purge is no longer running. The test uses
// the other log store, and also checks that a backup has no token IDs of chunks that were just evicted.
func TestPurge_ReplicaErasesWhenItReturns(t *testing.T) {
	t.Parallel()
	f := startPurgeFleet(t, "--log-store", "wal")
	secret, evicted := randomPrompts(1, 2), randomPrompts(2, 1)
	for _, prompt := range secret {
		f.fleet.Server(0).Store(prompt)
	}
	f.fleet.Server(1).Store(evicted[0])
	f.awaitKeys("leaver", 2*len(secret)*purgePromptChunks) // in L1 and on disk
	f.awaitKeys("stayer", purgePromptChunks)
	f.fleet.Server(1).Evict(evicted[0])
	f.awaitKeys("stayer", 0)
	backup := f.backup("b")
	if len(filesWithTokens(t, evicted, backup)) > 0 || len(filesWithTokens(t, secret, backup)) == 0 {
		t.Error("want a backup with the token IDs of the cached prompts, and none of the evicted one")
	}

	down := f.Followers()[0]
	down.Kill()
	url := f.Leader().URL("/cache/purges")
	const purge = `{"cache_salt":"leaver","event_id":"p"}`
	if status, body := doWhenAvailable(t, http.MethodPost, url, purge); status != http.StatusOK {
		t.Fatalf("purge: %d %s", status, body)
	}
	awaitErased := func(r *Replica) {
		Eventually(t, readyTimeout, "the replica has erased", func() error {
			if !strings.Contains(r.Log(), "erased unused token IDs") {
				return errors.New("not yet")
			}
			return nil
		})
		if found := filesWithTokens(t, secret, r.DataDir); len(found) > 0 {
			t.Errorf("the token IDs are in %v", found)
		}
	}
	for _, r := range f.Running() {
		awaitErased(r)
	}
	if _, body := doRequest(t, http.MethodGet, url+"/p", ""); strings.Contains(body, "completed") {
		t.Errorf("the purge has succeeded although a replica is down: %s", body)
	}
	if _, body := doWhenAvailable(t, http.MethodDelete, url+"/p", ""); !strings.Contains(body, `"status":"failed"`) {
		t.Errorf("cancellation: %s", body)
	}
	if len(filesWithTokens(t, secret, down.DataDir)) == 0 {
		t.Error("the search finds no token IDs in the files of the replica that is down")
	}
	down.Restart()
	awaitErased(down)

	for _, r := range f.Replicas() {
		r.Kill()
	}
	for _, r := range f.Replicas() {
		r.Relaunch()
	}
	f.Await()
	f.Converge()
}
