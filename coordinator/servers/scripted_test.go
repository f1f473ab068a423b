package servers

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// fleet is a Commander with the real state machine and scripted HTTP responses, in a synctest bubble. It tests which
// requests the Commander sends for a given index, including those to several adapters of one server. Its servers store
// nothing and send no events of their own, so scenarios that depend on either belong on storageFleet.
type fleet struct {
	*Commander
	t     *testing.T
	state *memlog.Log
	dir   *directory.Directory

	mu      sync.Mutex
	term    uint64
	servers map[string]*mpServer // by host
}

// mpServer records its delete requests, and confirms them unless a test scripts another response.
type mpServer struct {
	id     string
	seq    int64
	asked  []string
	answer func(w http.ResponseWriter, r *http.Request) bool // returns true if it has responded
}

func newFleet(t *testing.T, e Eviction, ids ...string) *fleet {
	f := &fleet{t: t, dir: &directory.Directory{}, servers: map[string]*mpServer{}}
	f.state = memlog.New(coordinator.Plane{Directory: f.dir})
	f.Commander = NewCommander(Options{Log: f.state, Registry: f.state.Registry, Directory: f.dir,
		Client: NewClient("", f), Eviction: e})
	for i, id := range ids {
		f.servers[id] = &mpServer{id: id}
		f.commit(coordinator.EncodeRegister(directory.Registration{ID: id, IP: id, HTTPPort: 80, Lease: uint64(i + 1)},
			0))
	}
	return f
}

func (f *fleet) commit(entry []byte) {
	f.t.Helper()
	f.state.Commit(f.t, entry)
}

// lead begins the next term, until the returned function is called.
func (f *fleet) lead() (end func()) {
	f.term++
	f.commit(
		fsm.EncodeTermBegin(registry.TermBegin{Term: f.term, Node: "n1", At: registry.Micros(time.Now().UnixMicro())}))
	ctx, cancel := context.WithCancel(f.t.Context())
	var tasks sync.WaitGroup
	for _, task := range f.LeaderTasks() {
		tasks.Go(func() {
			if err := task.Run(ctx, f.term); err != nil {
				f.t.Error(err)
			}
		})
	}
	synctest.Wait()
	return func() {
		cancel()
		tasks.Wait()
	}
}

// store reports keys, named by two digits each, of 100 bytes.
func (f *fleet) store(h chunks.Holder, salt string, group int64, hashes string) {
	f.report(h, directory.Store, []chunks.Run{{Ranks: 1, Size: 100, Hashes: []byte(hashes)}},
		chunks.Family{Salt: salt, Group: group})
}

// reportDeletes reports that keys of tenant t are gone.
func (f *fleet) reportDeletes(h chunks.Holder, hashes string) {
	f.report(h, directory.Delete, []chunks.Run{{Ranks: 1, Hashes: []byte(hashes)}}, chunks.Family{Salt: "t"})
}

func (f *fleet) report(h chunks.Holder, what directory.EventType, runs []chunks.Run, fam chunks.Family) {
	f.mu.Lock()
	s := f.servers[h.Instance]
	s.seq++
	seq := s.seq
	f.mu.Unlock()
	fam.Model, fam.Ranks, fam.Width, h.Tier = "m", cmp.Or(fam.Ranks, 1<<24|1<<8), 2, chunks.L2
	f.commit(coordinator.EncodeReportsAt(f.dir, time.Now(), 0,
		[]directory.Batch{{Holder: h, Seq: seq, Type: what, Families: []chunks.Family{fam}, Runs: runs}}))
}

// RoundTrip is the network.
func (f *fleet) RoundTrip(r *http.Request) (*http.Response, error) {
	f.mu.Lock()
	s := f.servers[r.URL.Hostname()]
	f.mu.Unlock()
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return nil, err
	}
	var d struct {
		Keys []struct {
			Hash  string `json:"chunk_hash_hex"`
			Group int64  `json:"object_group_id"`
		}
		Adapter, Tier string
	}
	w := httptest.NewRecorder()
	if r.Method == "DELETE" {
		if err := json.Unmarshal(body, &d); err != nil {
			f.t.Error(err)
		}
		asked := strings.Join(strings.Fields(s.id+" "+d.Adapter+" "+d.Tier), " ") + ":"
		for _, k := range d.Keys {
			asked += fmt.Sprintf(" %s/%d", unhex(k.Hash), k.Group)
		}
		f.mu.Lock()
		s.asked = append(s.asked, asked)
		f.mu.Unlock()
	}
	if s.answer != nil && s.answer(w, r) {
		if err := r.Context().Err(); err != nil {
			return nil, err
		}
		return w.Result(), nil
	}
	fmt.Fprintf(w, `{"deleted":%d,"skipped":0,"ok":true}`, len(d.Keys))
	return w.Result(), nil
}

func unhex(s string) string {
	var b []byte
	_, _ = fmt.Sscanf(s, "%x", &b)
	return string(b)
}

// asked returns what servers were asked since the last call.
func (f *fleet) asked() string {
	f.mu.Lock()
	defer f.mu.Unlock()
	var all []string
	for _, s := range f.servers {
		all = append(all, s.asked...)
		s.asked = nil
	}
	slices.Sort(all)
	return strings.Join(all, "; ")
}

// after waits, and compares what servers were asked meanwhile.
func (f *fleet) after(wait time.Duration, when, want string) {
	f.t.Helper()
	time.Sleep(wait)
	synctest.Wait()
	if got := f.asked(); got != want {
		f.t.Errorf("%s: asked %q, want %q", when, got, want)
	}
}

// held returns how many copies the directory has in L2.
func (f *fleet) held() (n int64) {
	for _, u := range f.dir.Chunks().Usage() {
		if u.Tier == chunks.L2 {
			n += u.Keys
		}
	}
	return n
}

func (f *fleet) events(kind registry.CommandKind) []registry.Event {
	return f.state.Registry().Events(registry.EventFilter{Kind: kind}, 100)
}
