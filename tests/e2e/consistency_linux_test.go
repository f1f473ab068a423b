package e2e

import (
	"bytes"
	"encoding/hex"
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

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// storeEvents returns the body of POST /events for one batch that stores chunks in a server's L1.
func storeEvents(server string, seq int, hashes ...[]byte) string {
	var entries []string
	for _, hash := range hashes {
		entries = append(entries, fmt.Sprintf(
			`{"key":{"chunk_hash_hex":"%x","model_name":"sim","kv_rank":16777472},"size_bytes":100}`, hash))
	}
	return fmt.Sprintf(`{"batches":[{"instance_id":%q,"incarnation":1,"seq":%d,"event_type":"store","tier":"l1",
		"backend":"dram","entries":[%s]}]}`, server, seq, strings.Join(entries, ","))
}

func randomHash(random *rand.ChaCha8) []byte {
	hash := make([]byte, 32)
	_, _ = random.Read(hash) // It never fails.
	return hash
}

// flipBit imitates faulty memory: it changes one bit in each copy of a byte string in the replica's heap.
func flipBit(t *testing.T, r *Replica, target []byte) {
	t.Helper()
	memory, err := os.OpenFile(fmt.Sprintf("/proc/%d/mem", r.Pid()), os.O_RDWR, 0)
	if errors.Is(err, fs.ErrPermission) {
		t.Skipf("NOT TESTED: this system does not let a test write to the memory of its child: %v", err)
	}
	regions, mapsErr := os.ReadFile(fmt.Sprintf("/proc/%d/maps", r.Pid()))
	if err = errors.Join(err, mapsErr); err != nil {
		t.Fatal(err)
	}
	defer memory.Close()

	// The bit is changed after the search, so that the search cannot outlast a check.
	var copies []int64
	buffer := make([]byte, 1<<20)
	for line := range strings.Lines(string(regions)) {
		var start, end int64
		if _, err := fmt.Sscanf(line, "%x-%x rw-p 00000000 00:00", &start, &end); err != nil {
			continue // Only anonymous, writable memory matters.
		}
		for at := start; at < end; at += int64(len(buffer) - len(target) + 1) {
			n, _ := memory.ReadAt(buffer[:min(int64(len(buffer)), end-at)], at) // The region may have been unmapped.
			for from := 0; ; from++ {
				i := bytes.Index(buffer[from:n], target)
				if i < 0 {
					break
				}
				from += i
				copies = append(copies, at+int64(from))
			}
		}
	}
	if len(copies) == 0 {
		t.Fatalf("the replica's memory does not contain %x", target)
	}
	r.Pause() // Buffers are reused, and only those that still hold a copy may be changed.
	defer r.Resume()
	for _, at := range copies {
		if _, err := memory.ReadAt(buffer[:len(target)], at); err != nil || !bytes.Equal(buffer[:len(target)], target) {
			continue
		}
		if _, err := memory.WriteAt([]byte{target[0] ^ 1}, at); err != nil {
			t.Fatal(err)
		}
	}
}

// TestCluster_CorruptedMemory corrupts the hash of a chunk in the memory of a follower, and then of the leader, under
// load. Each must notice that, repair itself, and list the chunk again. No acknowledged write may be lost.
func TestCluster_CorruptedMemory(t *testing.T) {
	testutil.SkipUnlessLong(t)
	if raceEnabled {
		t.Skip("the race detector's shadow memory is too large to search")
	}
	const interval = 2 * time.Second
	args := append(slices.Clone(clusterArgs), "--consistency-check-interval", interval.String())
	c := StartCluster(t, 3, ClusterOptions{Args: args, UnsafeCommands: true})
	mpURL := map[*Replica]string{}
	for _, r := range c.Replicas() {
		port := FreePorts(t, 1)
		mpURL[r] = "http://" + addr(port)
		r.Terminate()
		r.Restart(slices.Concat(args, []string{"--coordinator-port", fmt.Sprint(port)})...)
		c.Await()
	}
	c.awaitLevel(registry.NewestLevel)
	l := startClusterLoad(t, c, upgradeRates())

	random := rand.NewChaCha8([32]byte{})
	for i, role := range []string{"follower", "leader"} {
		// The index stores a hash as integers, so its first word must look the same in either byte order.
		hash := randomHash(random)
		copy(hash[4:8], hash[:4])
		slices.Reverse(hash[4:8])
		Eventually(t, formTimeout, "the report", func() error {
			status, body := doRequest(t, http.MethodPost, mpURL[c.Leader()]+"/events", storeEvents("mp", i+1, hash))
			if status != http.StatusOK {
				return fmt.Errorf("%d %s", status, body)
			}
			return nil
		})
		lists := func(r *Replica) error {
			_, body := doRequest(t, http.MethodGet, mpURL[r]+"/directory/keys", "")
			if !strings.Contains(body, hex.EncodeToString(hash)) {
				return fmt.Errorf("the chunk is missing from %.300s", body)
			}
			return nil
		}
		for _, r := range c.Replicas() {
			Eventually(t, formTimeout, "the chunk at every replica", func() error { return lists(r) })
		}

		victim, followers := c.Roles()
		if role == "follower" {
			victim = followers[0]
		}
		const repaired = "has been repaired with the leader's state"
		before := strings.Count(victim.Log(), repaired)
		flipBit(t, victim, hash[:8])
		corrupted := time.Now()
		Eventually(t, formTimeout, "the repair of the "+role, func() error {
			if strings.Count(victim.Log(), repaired) == before {
				return errors.New("it has not been repaired")
			}
			return lists(victim)
		})
		t.Logf("the %s gave the right answer again after %v, with checks every %v", role,
			time.Since(corrupted).Round(time.Millisecond), interval)
		victim.AwaitReady()
		c.Await()

		awaitCLI(t, victim.URL(""), 0, []string{"had diverged", "was repaired"}, "status")
		saved, _ := filepath.Glob(filepath.Join(victim.DataDir, "diverged", "*.backup"))
		if len(saved) == 0 {
			t.Errorf("the %s has not saved its state", role)
		}
	}
	repairs := 0
	for _, r := range c.Replicas() {
		repairs += strings.Count(r.Log(), "this replica's state has diverged from the majority's; it stops")
	}
	if repairs != 2 {
		t.Errorf("replicas have diverged %d times, want 2", repairs)
	}
	l.checkGuarantees(false)
}

// metricOf returns the value of a replica's metric. series is its name, followed by its labels.
func metricOf(t testing.TB, r *Replica, series string) (sample float64) {
	response, err := r.client.Get(r.URL("/metrics"))
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	var text bytes.Buffer
	_, err = text.ReadFrom(response.Body)
	_, value, _ := strings.Cut(text.String(), "\n"+series+" ")
	if _, scanErr := fmt.Sscan(value, &sample); err != nil || scanErr != nil {
		t.Fatalf("%s: %v", series, errors.Join(err, scanErr))
	}
	return sample
}

func mustPostText(t testing.TB, url, body string) {
	response, err := http.Post(url, "application/json", strings.NewReader(body))
	if err != nil {
		t.Error(err)
		return
	}
	defer response.Body.Close()
	var text bytes.Buffer
	if _, err := text.ReadFrom(response.Body); err != nil || response.StatusCode != http.StatusOK {
		t.Errorf("POST %s: %d %.300s, %v", url, response.StatusCode, &text, err)
	}
}
