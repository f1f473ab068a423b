package servers

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// loading is how long a server takes to load a prompt, however long.
const loading = 900 * time.Millisecond

// peers are MP servers that load what is missing from each other's memory, and report that a second later. Prompts are
// words, their letters chunks of 100 bytes.
type peers struct {
	*fleet
	texts map[string]string // by hash: the beginning of a prompt
	model map[string]string // that a server has engines for; "": any
	alone map[string]bool   // who has no way to others' memory
	bad   string            // prompts that begin so are refused
	asked map[string][]string
	end   func() // of the leadership

	deleting func() // is called before a server deletes something

	questions atomic.Int64 // whether something is loaded

	incarnation int64  // of the servers
	family      string // the model of what they store
}

func withPeers(t *testing.T, f func(p *peers)) {
	synctest.Test(t, func(t *testing.T) {
		p := &peers{incarnation: 1, family: "m", texts: map[string]string{}, model: map[string]string{},
			asked: map[string][]string{}}
		p.fleet = &fleet{t: t, dir: &directory.Directory{}, servers: map[string]*mpServer{}}
		p.state = memlog.New(coordinator.Plane{Directory: p.dir})
		p.Commander = NewCommander(Options{Log: p.state, Registry: p.state.Registry, Directory: p.dir,
			Client: NewClient("", p),
			Texts:  func() (Texts, error) { return p, nil }, Leader: here{}})
		for i, id := range []string{"a", "b", "c"} {
			p.register(id, uint64(i+1))
		}
		p.end = p.lead()
		f(p)
		p.end()
	})
}

// here is the leader.
type here struct{}

func (here) IsLeader() bool { return true }

func (here) AskLeader(context.Context, string, []byte) ([]byte, error) {
	return nil, cluster.ErrIsLeader
}

func (p *peers) register(id string, lease uint64) {
	p.mu.Lock()
	if p.servers[id] == nil {
		p.servers[id] = &mpServer{id: id}
	}
	p.mu.Unlock()
	p.commit(coordinator.EncodeRegister(directory.Registration{ID: id, IP: id, HTTPPort: 80, Lease: lease,
		At: registry.Micros(time.Now().UnixMicro())}, 1))
}

// serves says which engines servers have.
func (p *peers) serves(model string, ids ...string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, id := range ids {
		p.model[id] = model
	}
}

func (p *peers) Read(context.Context) {}

func (p *peers) Parent(hash string) (string, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	word, known := p.texts[hash]
	if len(word) < 2 {
		return "", known
	}
	return p.hash(word[:len(word)-1]), known
}

func (p *peers) Append(dst []uint32, hash string) []uint32 {
	p.mu.Lock()
	defer p.mu.Unlock()
	word := p.texts[hash]
	return append(dst, uint32(word[len(word)-1]))
}

func (p *peers) hash(word string) string {
	return fmt.Sprintf("%08x", crc32.ChecksumIEEE([]byte(word)))
}

// has reports that a server has stored the beginnings of words.
func (p *peers) has(server string, tier chunks.Tier, words ...string) {
	hashes := ""
	for _, word := range words {
		for n := range len(word) {
			hash := p.hash(word[:n+1])
			p.mu.Lock()
			p.texts[hash] = word[:n+1]
			p.mu.Unlock()
			hashes += hash
		}
	}
	p.say(server, tier, directory.Store, chunks.Run{Ranks: 1, Size: 100, Hashes: []byte(hashes)})
}

func (p *peers) say(server string, tier chunks.Tier, what directory.EventType, run chunks.Run) {
	p.reports.Lock()
	defer p.reports.Unlock()
	p.mu.Lock()
	s := p.servers[server]
	p.mu.Unlock()
	s.seq++
	h := chunks.Holder{Instance: server, Incarnation: p.incarnation, Tier: tier, Backend: "x"}
	b := directory.Batch{Holder: h, Seq: s.seq, Type: what,
		Families: []chunks.Family{{Model: p.family, Ranks: chunks.KVRank(1, 0), Width: 8}}, Runs: []chunks.Run{run}}
	p.commit(coordinator.EncodeReportsAt(p.dir, time.Now(), 0, []directory.Batch{b}))
}

// memory has a server declare how much it has.
func (p *peers) memory(server string, bytes int64) {
	s := p.servers[server]
	s.seq++
	h := chunks.Holder{Instance: server, Incarnation: p.incarnation, Tier: chunks.L1, Backend: "x"}
	p.commit(coordinator.EncodeReportsAt(p.dir, time.Now(), 0,
		[]directory.Batch{{Holder: h, Seq: s.seq, Type: directory.Config, Capacity: bytes, Revision: 1}}))
}

// holders returns who has a whole word in memory, but for one server.
func (p *peers) holders(word, but string) (all string) {
	var hashes []byte
	for n := range len(word) {
		hashes = append(hashes, p.hash(word[:n+1])...)
	}
	found := p.dir.Chunks().Usable(chunks.Prompt{Space: chunks.Space{Model: "m"}, World: 1, Width: 8, Hashes: hashes},
		nil)
	for _, f := range found {
		if f.Instance != but && f.L1 == len(word) {
			all += f.Instance
		}
	}
	return all
}

// RoundTrip is the network.
func (p *peers) RoundTrip(r *http.Request) (*http.Response, error) {
	id, w := r.URL.Hostname(), httptest.NewRecorder()
	if r.Method == "GET" {
		p.questions.Add(1)
		if p.alone[id] {
			fmt.Fprint(w, `{"status":"completed","found_keys":0,"total_keys":8}`)
			return w.Result(), nil
		}
		status := "completed"
		began, err := strconv.ParseInt(strings.TrimPrefix(r.URL.Path, "/cache/prefetches/"), 10, 64)
		if err != nil || time.Since(time.Unix(0, began)) < loading {
			status = "pending"
		}
		fmt.Fprintf(w, `{"status":%q}`, status)
		return w.Result(), nil
	}
	body, err := io.ReadAll(r.Body)
	if r.Method == "DELETE" {
		var d struct{ Keys []objectKey }
		if err = errors.Join(err, json.Unmarshal(body, &d)); err != nil {
			p.t.Error(err)
		}
		if p.deleting != nil {
			p.deleting()
		}
		for _, k := range d.Keys {
			p.say(id, chunks.L1, directory.Delete, chunks.Run{Ranks: 1, Hashes: []byte(unhex(k.Hash))})
		}
		fmt.Fprintf(w, `{"deleted":%d,"skipped":0,"ok":true}`, len(d.Keys))
		return w.Result(), nil
	}
	var q Prompt
	if err = errors.Join(err, json.Unmarshal(body, &q)); err != nil || q.WorldSize != 1 {
		p.t.Errorf("%s was sent %s: %v", r.URL, body, err)
	}
	p.mu.Lock()
	other := p.model[id] != "" && p.model[id] != q.Model
	p.mu.Unlock()
	if other {
		http.Error(w, `{"detail":"no layout registered for model_name='m'"}`, http.StatusServiceUnavailable)
		return w.Result(), nil
	}
	word := ""
	for _, token := range q.Tokens {
		word += string(rune(token))
	}
	if p.bad != "" && strings.HasPrefix(word, p.bad) {
		http.Error(w, `{"detail":"a bad prompt"}`, http.StatusInternalServerError)
		return w.Result(), nil
	}
	p.mu.Lock()
	p.asked[id] = append(p.asked[id], word)
	p.mu.Unlock()
	time.AfterFunc(loading, func() {
		found, n := chunks.Entry{}, 0
		for !p.alone[id] && n < len(word) && p.dir.Chunks().Find(chunks.Key{Hash: []byte(p.hash(word[:n+1])),
			Model: "m", Rank: chunks.KVRank(1, 0)}, &found) &&
			slices.ContainsFunc(found.Placements, func(at chunks.Placement) bool {
				return at.Tier == chunks.L1 || at.Instance == id
			}) {
			n++
		}
		if n > 0 {
			p.has(id, chunks.L1, word[:n])
		}
	})
	w.WriteHeader(http.StatusAccepted)
	fmt.Fprintf(w, `{"request_id":"%d","chunks":%d,"status":"submitted"}`, time.Now().UnixNano(), len(word))
	return w.Result(), nil
}

// begin begins a drain or warm-up.
func (p *peers) begin(server string, x directory.Copying) string {
	p.t.Helper()
	id, err := p.Copy(p.t.Context(), server, x)
	if err != nil {
		p.t.Fatal(err)
	}
	return id
}

// is compares how a drain or warm-up has ended after some time, or how far it is.
func (p *peers) is(event string, after time.Duration, want string) {
	p.t.Helper()
	time.Sleep(after)
	synctest.Wait()
	ev, known := p.state.Registry().Event(event)
	now := p.Copied(p.t.Context(), &ev)
	got := fmt.Sprintf("%s, %d copied, %d left", ev.State, now.Copied, now.Left)
	for _, u := range now.Unsaved {
		got += fmt.Sprintf(", %s: %d keys, %d bytes", u.Reason, u.Keys, u.Bytes)
	}
	if now.Error != "" {
		got += ", " + now.Error
	}
	if !known || got != want {
		p.t.Errorf("%s, want %s", got, want)
	}
}

// TestDrain: others get what only one server has.
func TestDrain(t *testing.T) {
	withPeers(t, func(p *peers) {
		p.has("a", chunks.L1, "story", "stories", "x")
		p.has("a", chunks.L2, "disk")
		p.has("b", chunks.L1, "sto", "x")
		p.serves("another", "c")
		delete(p.texts, p.hash("x"))
		p.has("a", chunks.L1, "lost")
		delete(p.texts, p.hash("lo"))
		event := p.begin("a", directory.Copying{Drain: true})
		if !p.dir.Draining("a") {
			p.t.Error("it is not draining")
		}
		// "ry", "ries", "disk", and the "l" of what is forgotten otherwise
		p.is(event, time.Minute, "partial, 1000 copied, 0 left, tokens_forgotten: 3 keys, 300 bytes")
		for _, word := range []string{"story", "stories", "disk"} {
			if all := p.holders(word, "a"); all != "b" {
				p.t.Errorf("%s is at %q", word, all)
			}
		}
		// again for whoever does not refuse
		if asked := slices.Compact(p.asked["a"]); !slices.Equal(asked, []string{"disk"}) {
			p.t.Errorf("the drained server has loaded %q", asked)
		}
		s, _ := p.dir.Server("a")
		if x := s.Copying(); !x.Drain || !x.Ended {
			p.t.Errorf("then it is %+v", x)
		}
		for what, err := range map[string]error{
			"a prefetch": second(p.Prefetch(p.t.Context(),
				Request{EventID: "1", Kind: registry.CommandPrefetch, Server: "a"})),
			"a move":    p.Move(p.t.Context(), Move{EventID: "2", From: "b", To: "a"}),
			"a warm-up": second(p.Copy(p.t.Context(), "a", directory.Copying{})),
		} {
			if !errors.As(err, new(*DrainingError)) {
				p.t.Errorf("%s to it: %v", what, err)
			}
		}
		if err := p.StopCopying(p.t.Context(), "a", true); err != nil || p.dir.Draining("a") {
			p.t.Errorf("it is still drained: %v", err)
		}
	})
}

func second[T any](_ T, err error) error { return err }

// TestDrain_Ends: whatever comes between, its event says what is left.
func TestDrain_Ends(t *testing.T) {
	word := strings.Repeat("word", 10)
	for name, c := range map[string]struct {
		then func(p *peers)
		want string
	}{
		"by hand": {func(p *peers) {
			_ = p.StopCopying(p.t.Context(), "a", true)
		}, "partial, 500 copied, 3500 left, stopped"},
		"a restart": {func(p *peers) { p.register("a", 9) },
			"partial, 500 copied, 3500 left, 'a' has left or restarted"},
		"a warm-up": {func(p *peers) { _ = p.StopCopying(p.t.Context(), "a", false) }, "done, 4000 copied, 0 left"},
		"no targets": {func(p *peers) { p.serves("another", "b", "c") },
			"partial, 500 copied, 0 left, no_other_server: 32 keys, 3200 bytes"},
	} {
		t.Run(name, func(t *testing.T) {
			withPeers(t, func(p *peers) {
				for n := range 8 {
					p.has("a", chunks.L1, fmt.Sprintf("%d%.4s", n, word))
				}
				event := p.begin("a", directory.Copying{Drain: true, Bytes: 100, Requests: 1})
				time.Sleep(7300 * time.Millisecond)
				c.then(p)
				p.is(event, 10*time.Minute, c.want)
			})
		})
	}
}

// TestDrain_Room: nobody gets more than there is room for, and what is used most goes first.
func TestDrain_Room(t *testing.T) {
	withPeers(t, func(p *peers) {
		p.has("a", chunks.L1, "cold", "warm", "hot!")
		p.has("b", chunks.L1, "mine")
		p.memory("b", 1000) // 800 can be used, and half of that is
		p.memory("c", 100)
		for word, times := range map[string]uint32{"warm": 1, "hot!": 9} {
			p.say("a", chunks.L1, directory.Access, chunks.Run{Ranks: 1, Times: times, Hashes: []byte(p.hash(word))})
		}
		p.is(p.begin("a", directory.Copying{Drain: true}), time.Minute,
			"partial, 400 copied, 0 left, no_room: 8 keys, 800 bytes")
		if p.holders("hot!", "a") != "b" {
			p.t.Error("what is used most was not copied")
		}
	})
}

// TestDrain_Alone: a server that gets hold of nothing is not asked for long.
func TestDrain_Alone(t *testing.T) {
	withPeers(t, func(p *peers) {
		p.alone = map[string]bool{"b": true}
		for n := range 20 {
			p.has("a", chunks.L1, fmt.Sprintf("%c", 'a'+n))
		}
		p.is(p.begin("a", directory.Copying{Drain: true, Requests: 1}), time.Minute, "done, 2000 copied, 0 left")
		if n := len(p.asked["b"]); n > maxVain {
			p.t.Errorf("it was asked %d times", n)
		}
		p.alone["c"] = true
		p.has("b", chunks.L1, "x", "y")
		p.is(p.begin("b", directory.Copying{Drain: true}), time.Minute,
			"failed, 0 copied, 0 left, not_loaded: 2 keys, 200 bytes")
	})
}

// TestDrain_Restarted: whoever was restarted lately gets its part when its engine is there.
func TestDrain_Restarted(t *testing.T) {
	withPeers(t, func(p *peers) {
		p.has("a", chunks.L1, "word")
		p.serves("another", "b", "c")
		time.Sleep(time.Hour)
		p.say("a", chunks.L1, directory.Access,
			chunks.Run{Ranks: 1, Times: 1, Hashes: []byte(p.hash("w") + p.hash("wo") + p.hash("wor") + p.hash("word"))})
		p.register("b", 9)
		event := p.begin("a", directory.Copying{Drain: true})
		p.is(event, 2*time.Minute, "running, 0 copied, 400 left")
		p.serves("", "b")
		p.is(event, time.Minute, "done, 400 copied, 0 left")
	})
}

// TestDrain_AfterMove: what a server has just got, and its source is about to delete, is copied on.
func TestDrain_AfterMove(t *testing.T) {
	withPeers(t, func(p *peers) {
		p.has("b", chunks.L1, "word")
		p.serves("another", "c")
		event := ""
		m := Move{EventID: "m", From: "b", To: "a", Timeout: time.Minute,
			Prompt: Prompt{Model: "m", WorldSize: 1, Tokens: []int64{'w', 'o', 'r', 'd'}}}
		m.Chunks = chunks.Prompt{Space: chunks.Space{Model: "m"}, World: 1, Width: 8}
		for n := range len("word") {
			hash := []byte(p.hash("word"[:n+1]))
			m.Chunks.Hashes = append(m.Chunks.Hashes, hash...)
			m.Keys = append(m.Keys, chunks.Key{Hash: hash, Model: "m", Rank: chunks.KVRank(1, 0)})
		}
		p.deleting = func() {
			event = p.begin("a", directory.Copying{Drain: true})
			time.Sleep(5 * time.Second)
		}
		if err := p.Move(p.t.Context(), m); err != nil {
			p.t.Fatal(err)
		}
		time.Sleep(10 * time.Second)
		synctest.Wait()
		p.is(event, time.Minute, "done, 400 copied, 0 left")
		if p.holders("word", "a") != "b" {
			p.t.Error("nobody else has it")
		}
	})
}

// TestDrain_CutOff: a server that was forgotten, and registers again without a restart, is still drained.
func TestDrain_CutOff(t *testing.T) {
	withPeers(t, func(p *peers) {
		p.has("a", chunks.L1, "word")
		p.is(p.begin("a", directory.Copying{Drain: true}), time.Minute, "done, 400 copied, 0 left")
		for lease, restarted := range []bool{false, true} {
			s, _ := p.dir.Server("a")
			p.commit(coordinator.EncodeExpire([]uint64{s.Lease}, nil, registry.Micros(time.Now().UnixMicro())))
			time.Sleep(10 * time.Second)
			if p.dir.Draining("a") {
				p.t.Error("it is gone, and still drained")
			}
			p.register("a", uint64(20+lease))
			if restarted {
				p.incarnation = 2
				p.servers["a"].seq = 0
			}
			p.has("a", chunks.L1, "new")
			time.Sleep(time.Minute)
			if p.dir.Draining("a") == restarted {
				p.t.Errorf("restarted: %v, drained: %v", restarted, !restarted)
			}
		}
	})
}

// TestDrain_CutOffLeaders: that holds whenever the leader changes, and a drain that was stopped stays so.
func TestDrain_CutOffLeaders(t *testing.T) {
	for _, when := range []string{"while it is away", "before it reports", "at once"} {
		t.Run(when, func(t *testing.T) {
			withPeers(t, func(p *peers) {
				elect := func(now string) {
					if now == when {
						p.end()
						p.end = p.lead()
					}
					time.Sleep(time.Second)
				}
				cutOff := func(lease uint64) {
					if s, _ := p.dir.Server("a"); when != "at once" {
						p.commit(coordinator.EncodeExpire([]uint64{s.Lease}, nil,
							registry.Micros(time.Now().UnixMicro())))
						elect("while it is away")
					}
					p.register("a", lease)
					elect("at once")
					elect("before it reports")
					p.has("a", chunks.L1, fmt.Sprint(lease))
					time.Sleep(time.Minute)
				}
				p.has("a", chunks.L1, "word")
				p.is(p.begin("a", directory.Copying{Drain: true, Bytes: 1000}), time.Minute, "done, 400 copied, 0 left")
				cutOff(20)
				s, _ := p.dir.Server("a")
				if !p.dir.Draining("a") || s.Copying().Bytes != 1000 || p.holders("20", "a") == "" {
					p.t.Errorf("%+v, and what it has stored since is at %q", s.Copying(), p.holders("20", "a"))
				}
				if err := p.StopCopying(p.t.Context(), "a", true); err != nil {
					p.t.Error(err)
				}
				if cutOff(21); p.dir.Draining("a") {
					p.t.Error("it was stopped, and is drained again")
				}
			})
		})
	}
}

// A drain that is stopped before its server has reported again stays stopped. Stopping a warm-up is something else.
func TestDrain_StoppedWhileCutOff(t *testing.T) {
	for _, drain := range []bool{true, false} {
		withPeers(t, func(p *peers) {
			p.has("a", chunks.L1, "word")
			p.is(p.begin("a", directory.Copying{Drain: true, Bytes: 1000}), time.Minute, "done, 400 copied, 0 left")
			p.register("a", 20)
			if err := p.StopCopying(p.t.Context(), "a", drain); err != nil {
				p.t.Error(err)
			}
			p.has("a", chunks.L1, "next")
			if time.Sleep(time.Minute); p.dir.Draining("a") == drain {
				p.t.Errorf("stopped as a drain: %v; drained: %v", drain, p.dir.Draining("a"))
			}
		})
	}
}

// TestDrain_Limits: who asks again with other limits changes those.
func TestDrain_Limits(t *testing.T) {
	withPeers(t, func(p *peers) {
		for n := range 90 {
			p.has("a", chunks.L1, fmt.Sprintf("%c", '!'+n))
		}
		event := p.begin("a", directory.Copying{Drain: true, Bytes: 100, Requests: 1})
		time.Sleep(10 * time.Second)
		if again := p.begin("a", directory.Copying{Drain: true, Bytes: -1}); again != event {
			p.t.Errorf("event %q instead of %q", again, event)
		}
		s, _ := p.dir.Server("a")
		if s.Copying() != (directory.Copying{Event: event, Drain: true, Bytes: 100, Requests: 1, Window: 3600}) {
			p.t.Errorf("without new limits: %+v", s.Copying())
		}
		p.begin("a", directory.Copying{Drain: true, Requests: 64})
		p.is(event, 10*time.Second, "done, 9000 copied, 0 left")
	})
}

// TestDrain_Questions: servers that load many prompts at a time are not kept busy with questions about them.
func TestDrain_Questions(t *testing.T) {
	withPeers(t, func(p *peers) {
		for n := range 90 {
			p.has("a", chunks.L1, fmt.Sprintf("%c", '!'+n))
		}
		p.is(p.begin("a", directory.Copying{Drain: true, Requests: 64}), 5*time.Second, "done, 9000 copied, 0 left")
		if n := p.questions.Load(); n > 5*90 {
			p.t.Errorf("%d questions about 90 prompts", n)
		}
	})
}

// TestWarm_Engine: a server is warmed when its engine has loaded its model.
func TestWarm_Engine(t *testing.T) {
	withPeers(t, func(p *peers) {
		p.has("a", chunks.L1, "word")
		p.serves("another", "c")
		event := p.begin("c", directory.Copying{})
		p.is(event, 5*time.Minute, "running, 0 copied, 400 left")
		p.serves("", "c")
		p.is(event, time.Minute, "done, 400 copied, 0 left")
		p.serves("another", "b")
		p.is(p.begin("b", directory.Copying{}), 20*time.Minute,
			"failed, 0 copied, 0 left, no_other_server: 4 keys, 400 bytes")
	})
}

// TestDrain_Busy: if all have used all of their memory within the hour, what was used last stays, wherever it was.
func TestDrain_Busy(t *testing.T) {
	withPeers(t, func(p *peers) {
		p.has("a", chunks.L1, "older")
		p.has("b", chunks.L1, "12345678")
		p.memory("b", 1000)
		p.memory("c", 1_000_000) // which has room, but no such engine
		p.serves("another", "c")
		time.Sleep(20 * time.Minute)
		p.has("a", chunks.L1, "newer")
		p.has("b", chunks.L1, "9")
		p.is(p.begin("a", directory.Copying{Drain: true}), 10*time.Minute,
			"partial, 500 copied, 0 left, no_room: 5 keys, 500 bytes")
		if p.holders("newer", "a") != "b" {
			p.t.Error("what was used last is not the copy")
		}
	})
}

// TestWarm: a new server gets what others use most, up to what it has room for.
func TestWarm(t *testing.T) {
	withPeers(t, func(p *peers) {
		p.has("a", chunks.L1, "cold", "warm", "hot!")
		p.has("b", chunks.L1, "shared", "hot!")
		for word, times := range map[string]uint32{"warm": 5, "hot!": 9, "shared": 7} {
			p.say("a", chunks.L1, directory.Access, chunks.Run{Ranks: 1, Times: times, Hashes: []byte(p.hash(word))})
		}
		p.memory("c", 1300)
		p.is(p.begin("c", directory.Copying{}), time.Minute, "done, 1000 copied, 0 left")
		if p.holders("hot!", "a") != "bc" || p.holders("shared", "b") != "c" || p.holders("warm", "a") != "" {
			p.t.Error("it got something else")
		}
		if s, _ := p.dir.Server("c"); s.Copying() != (directory.Copying{}) {
			p.t.Errorf("then it is %+v", s.Copying())
		}
	})
}

// TestDrain_Leaders: a drain outlives its leader, with another event.
func TestDrain_Leaders(t *testing.T) {
	withPeers(t, func(p *peers) {
		p.has("a", chunks.L1, "first", "second", "third")
		event := p.begin("a", directory.Copying{Drain: true, Bytes: 100, Requests: 1})
		time.Sleep(12 * time.Second)
		p.end()
		p.end = p.lead()
		p.is(event, time.Second,
			"interrupted, 0 copied, 0 left, the leader was lost; the next one goes on, with another event")
		s, _ := p.dir.Server("a")
		next := s.Copying().Event
		again, err := p.Copy(p.t.Context(), "a", directory.Copying{Drain: true})
		if next == event || again != next || err != nil {
			p.t.Errorf("now it is event %q, and whoever asks again gets %q, %v", next, again, err)
		}
		p.is(next, time.Minute, "done, 400 copied, 0 left") // of 1600
		if s, _ := p.dir.Server("a"); !s.Copying().Ended {
			p.t.Error("the next leaders will drain it again")
		}
	})
}

// TestDrain_ManyLeaders: a long prompt is copied at a low rate, though leaders end long before that: each goes on where
// the last one was.
func TestDrain_ManyLeaders(t *testing.T) {
	withPeers(t, func(p *peers) {
		for n, id := range []string{"d", "e", "f", "g", "h", "i", "j", "k"} {
			p.register(id, uint64(n+10))
			p.has(id, chunks.L1, id)
			p.memory(id, 10_000)
		}
		const word = "abcdefghijklmnopqrstuvwxyz0123456789"
		p.has("a", chunks.L1, word)
		p.begin("a", directory.Copying{Drain: true, Bytes: 100})
		leaders := 1
		for ; p.holders(word, "a") == "" && leaders < 20; leaders++ { // each has time for three of 36 chunks
			time.Sleep(3 * time.Second)
			p.end()
			p.end = p.lead()
		}
		if p.holders(word, "a") == "" {
			p.t.Errorf("after %d leaders, nobody has it", leaders)
		}
	})
}

// TestCopying_LeastRate: at a rate that allows for no chunk within a term, each leader still has one part loaded.
func TestCopying_LeastRate(t *testing.T) {
	long := strings.Repeat("0123456789", 10)
	for name, c := range map[string]struct {
		server string
		tier   chunks.Tier
		words  []string
	}{
		"a drain":         {"a", chunks.L1, []string{long}},
		"from its disk":   {"a", chunks.L2, []string{long}},
		"several prompts": {"a", chunks.L1, []string{"x" + long, "y" + long, long + "z", long[:60] + "abc"}},
		"a warm-up":       {"c", chunks.L1, []string{long}},
	} {
		t.Run(name, func(t *testing.T) {
			withPeers(t, func(p *peers) {
				p.has("a", c.tier, c.words...)
				p.begin(c.server, directory.Copying{Drain: c.server == "a", Bytes: 1})
				for range 2 * maxParts * len(c.words) {
					time.Sleep(3 * time.Second)
					p.end()
					p.end = p.lead()
				}
				for _, word := range c.words {
					if p.holders(word, "a") == "" {
						p.t.Errorf("nobody has %s", word)
					}
				}
			})
		})
	}
}

// TestWarm_BadPrompts: what a server refuses again and again does not keep the rest from it.
func TestWarm_BadPrompts(t *testing.T) {
	withPeers(t, func(p *peers) {
		p.bad = "!"
		for n := range 30 {
			p.has("a", chunks.L1, fmt.Sprintf("%c", 'a'+n))
		}
		for _, word := range []string{"!1", "!2", "!3"} {
			p.has("a", chunks.L1, word)
			p.say("a", chunks.L1, directory.Access, chunks.Run{Ranks: 1, Times: 9, Hashes: []byte(p.hash(word))})
		}
		p.is(p.begin("c", directory.Copying{Requests: 1}), 2*time.Minute,
			"partial, 3000 copied, 0 left, not_loaded: 4 keys, 400 bytes")
	})
}

// TestWarm_OneModel: what a server has no engine for takes no room from the rest, and is not waited for.
func TestWarm_OneModel(t *testing.T) {
	withPeers(t, func(p *peers) {
		p.has("a", chunks.L1, "word")
		p.memory("c", 600)
		p.family = "other"
		p.has("a", chunks.L1, "text", "more")
		for range 3 {
			p.say("a", chunks.L1, directory.Access,
				chunks.Run{Ranks: 1, Times: 9, Hashes: []byte(p.hash("text") + p.hash("more"))})
		}
		p.family = "m"
		p.serves("m", "c")
		p.is(p.begin("c", directory.Copying{}), time.Minute, "done, 400 copied, 0 left")
	})
}
