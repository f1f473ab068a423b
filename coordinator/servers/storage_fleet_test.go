package servers

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/registry"
)

// storageFleet is a jobFleet that evicts from buffer-only servers with a disk each. Chunks are known by their numbers.
type storageFleet struct {
	*jobFleet
	tenants []string // of each server
	// These are guarded by mu.
	numbers    map[string]int // by hexadecimal chunk hash
	deletes    []string
	failDelete func(server string, r *http.Request) (*http.Response, error)
}

// withStorageFleet runs a test against one server for each of the tenants.
func withStorageFleet(t *testing.T, eviction Eviction, tenants []string, test func(f *storageFleet)) {
	t.Helper()
	configure := func(i int, o *simserver.Options) {
		o.MemoryOnly, o.BufferOnly, o.Peers, o.Salt = false, true, nil, tenants[i]
	}
	withJobFleet(t, len(tenants), configure, func(jobs *jobFleet) {
		f := &storageFleet{jobFleet: jobs, tenants: tenants, numbers: map[string]int{}}
		f.resign()
		f.Commander = NewCommander(Options{
			Log: f.state, Registry: f.state.Registry, Directory: f.dir, Client: client.New("", jobs),
			Leader: soleLeader{}, Eviction: eviction, Panics: f.opts.Panics, Logger: f.opts.Logger,
		})
		f.setIntercept(f.recordDelete)
		f.elect()
		test(f)
	})
}

func (f *storageFleet) key(server, n int) chunks.Key {
	key := f.newMove("", server, server, longPrompt(n, 1)).Keys[0]
	key.Salt = f.tenants[server]
	return key
}

// storeChunks stores the chunks from first to last, and reports them at once.
func (f *storageFleet) storeChunks(server, first, last int) {
	for n := first; n <= last; n++ {
		f.mu.Lock()
		f.numbers[hex.EncodeToString(f.key(server, n).Hash)] = n
		f.mu.Unlock()
		f.sim.Server(server).Store(longPrompt(n, 1))
	}
	f.sim.Server(server).Report(f.t.Context())
}

// use reads a chunk, and reports that at once.
func (f *storageFleet) use(server, n int) {
	f.sim.Server(server).Serve(longPrompt(n, 1))
	f.sim.Server(server).Report(f.t.Context())
}

// onDelete shows each delete request to a function first. A response or error replaces the server's.
func (f *storageFleet) onDelete(fail func(server string, r *http.Request) (*http.Response, error)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.failDelete = fail
}

func hang(_ string, r *http.Request) (*http.Response, error) {
	<-r.Context().Done()
	return nil, r.Context().Err()
}

func (f *storageFleet) recordDelete(server string, r *http.Request, _ *plan.Prompt) (*http.Response, error) {
	if r.Method != http.MethodDelete {
		return nil, nil
	}
	body, _ := io.ReadAll(r.Body)
	r.Body = io.NopCloser(bytes.NewReader(body))
	var request struct {
		Keys []struct {
			Hash string `json:"chunk_hash_hex"`
		}
	}
	if err := json.Unmarshal(body, &request); err != nil {
		return nil, err
	}
	f.mu.Lock()
	line, fail := server+":", f.failDelete
	for _, key := range request.Keys {
		line += fmt.Sprint(" ", f.numbers[key.Hash])
	}
	f.deletes = append(f.deletes, line)
	f.mu.Unlock()
	if fail == nil {
		return nil, nil
	}
	return fail(server, r)
}

// wantDeletes waits, and compares the delete requests since the last call.
func (f *storageFleet) wantDeletes(wait time.Duration, when, want string) {
	f.t.Helper()
	time.Sleep(wait)
	synctest.Wait()
	f.mu.Lock()
	defer f.mu.Unlock()
	slices.Sort(f.deletes)
	if got := strings.Join(f.deletes, "; "); got != want {
		f.t.Errorf("%s: got the deletes %q, want %q", when, got, want)
	}
	f.deletes = nil
}

// files returns the number of chunks on a server's disk.
func (f *storageFleet) files(server int) (n int) {
	for _, residency := range f.sim.Server(server).Contents() {
		if residency.L2 {
			n++
		}
	}
	return n
}

func (f *storageFleet) evictions() []registry.Event {
	return f.state.Registry().Events(registry.EventFilter{Kind: registry.CommandEvict}, 100)
}
