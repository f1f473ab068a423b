package cluster

import (
	"bytes"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// SimMemory is MP servers that load prompts into memory and delete them there, as whoever leads tells them to. It also
// knows the prompts' texts.
type SimMemory interface {
	SimFleet
	http.RoundTripper
	Read(context.Context)
	Parent(hash string) (parent string, known bool)
	Append(dst []uint32, hash string) []uint32
}

// SimCommander is how a replica has them do it.
type SimCommander interface {
	LeaderTasks() []LeaderTask
	Move(ctx context.Context, event, from, to string, prompt chunks.Prompt, tokens []rune) error
	Copy(ctx context.Context, server string, x directory.CopyMark) (event string, err error)
}

// NewSimCommander is in sim_plane_test.go.
var NewSimCommander func(SimLog, func() *registry.Registry, *directory.Directory, SimMemory) SimCommander

// Prompts are moved, servers drained and warmed, while the cluster is taken apart. No chunk is deleted whose copy is
// not really somewhere else, and a server that is drained has nothing that is only there.
//
// One seed again: go test -race -run TestSim_Memory ./cluster -sim.seed 7
func TestSim_Memory(t *testing.T) { withSeeds(t, 1, 8, moveAndDrain) }

func moveAndDrain(t *testing.T, seed uint64, cycles int) {
	f := &memoryFleet{mpFleet: newMPFleet(seed), rand: rand.New(rand.NewPCG(seed, 500)), words: map[string]string{},
		loads: map[string]memoryLoad{}}
	c := startSim(t, simOptions{seed: seed, delay: time.Millisecond, wal: seed%2 == 0, fleet: f})
	f.c = c
	await(t, "the format level of drains", isTrue("not yet", func() bool {
		return c.mustLead().Status().FormatLevel >= registry.Level3
	}))
	for _, s := range f.servers {
		m := &memoryServer{mpServer: s, in: f}
		s.relayed, s.punctual = true, true // nobody trusts a server with the only copy until its clock has caught up
		f.memory = append(f.memory, m)
		m.start()
	}
	for cycle := range cycles {
		var faults []string
		for range 4 {
			for range 1 + f.rand.IntN(8) {
				f.act()
				c.wait(c.upTo(400 * time.Millisecond))
			}
			fault := simFaults[c.rand.IntN(len(simFaults))]
			faults = append(faults, fault.name)
			fault.begin(c)
			c.wait(c.upTo(2 * time.Second))
			c.heal()
		}
		f.finish()
		c.settle()
		f.upgrade()
		if t.Failed() {
			f.finish()
			t.Fatalf("seed %d, cycle %d (%s)\n%s%s", seed, cycle, strings.Join(faults, ", "), c.state(),
				strings.Join(f.diary, "\n"))
		}
	}
	f.finish() // the last warm-ups
	t.Logf("seed %d: %v of virtual time, %+v", seed, time.Since(simStart), f.done)
	if n := f.done; n.moves < cycles/2 || n.drains == 0 || n.deleted < cycles {
		t.Error("too little has happened for this run to mean anything")
	}
}

// memoryFleet is MP servers that fetch what they load from each other's memory. Prompts are words, their letters
// chunks.
type memoryFleet struct {
	*mpFleet
	rand *rand.Rand // of the test's own goroutine

	// Guarded by mu:
	memory []*memoryServer
	words  map[string]string // by hash: the beginning of a prompt
	loads  map[string]memoryLoad
	diary  []string
	done   struct{ moves, drains, partial, deleted, loaded int }
}

type memoryLoad struct {
	ended        bool
	found, total int
}

// memoryServer is one of them, and what it really has.
type memoryServer struct {
	*mpServer
	in      *memoryFleet
	has     map[string]bool // hashes
	reports []mpReport      // that the log does not have yet
	leaving bool            // routers send it nothing new
}

var memoryFamily = chunks.Family{Model: "model", Ranks: chunks.KVRank(1, 0), Width: 8}

func wordHash(word string) string { return fmt.Sprintf("%08x", crc32.ChecksumIEEE([]byte(word))) }

func hashesOf(word string) (all []string) {
	for n := range len(word) {
		all = append(all, wordHash(word[:n+1]))
	}
	return all
}

// start begins a process with an empty memory.
func (m *memoryServer) start() {
	m.begin()
	m.in.mu.Lock()
	m.has, m.leaving = map[string]bool{}, false
	m.in.mu.Unlock()
	m.tell(directory.Batch{Type: directory.Config, Capacity: 1 << 30, Revision: 1})
}

// tell has something reported after all that was told before.
func (m *memoryServer) tell(b directory.Batch) {
	m.in.mu.Lock()
	defer m.in.mu.Unlock()
	m.seq++
	b.Holder, b.Seq, b.Sent = chunks.Holder{Instance: m.id, Incarnation: m.incarnation, Tier: chunks.L1},
		m.seq, m.clock()
	if m.reports = append(m.reports, mpReport{Batch: b}); len(m.reports) == 1 {
		go m.report()
	}
}

func (m *memoryServer) report() {
	f := m.in
	for more := true; more; {
		f.mu.Lock()
		next := m.reports[0]
		f.mu.Unlock()
		m.put(next)
		f.note("report %d of %s is in the log", next.Seq, m.id)
		f.mu.Lock()
		m.reports = m.reports[1:]
		more = len(m.reports) > 0
		f.mu.Unlock()
	}
}

// read returns the words whose last letters chunks are. It needs mu.
func (f *memoryFleet) read(hashes []string) (words []string) {
	for _, hash := range hashes {
		words = append(words, f.words[hash])
	}
	return words
}

func (m *memoryServer) store(hashes []string) {
	f := m.in
	f.mu.Lock()
	for _, hash := range hashes {
		m.has[hash] = true
	}
	words := f.read(hashes)
	f.mu.Unlock()
	f.note("%s stores %s", m.id, words)
	m.change(directory.Store, hashes)
}

func (m *memoryServer) change(what directory.EventType, hashes []string) {
	run := chunks.Run{Ranks: 1, Size: 100, Hashes: []byte(strings.Join(hashes, ""))}
	m.tell(directory.Batch{Type: what, Families: []chunks.Family{memoryFamily}, Runs: []chunks.Run{run}})
}

// note keeps what happens, for a failure: a run is never the same again.
func (f *memoryFleet) note(format string, args ...any) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.diary = append(f.diary, fmt.Sprintf("%v ", time.Since(simStart))+fmt.Sprintf(format, args...))
}

// elsewhere reports whether another server has a chunk.
func (f *memoryFleet) elsewhere(hash string, but *memoryServer) bool {
	return slices.ContainsFunc(f.memory, func(m *memoryServer) bool { return m != but && m.has[hash] })
}

// act is what engines and operators do.
func (f *memoryFleet) act() {
	m, to, l := f.memory[f.rand.IntN(len(f.memory))], f.memory[f.rand.IntN(len(f.memory))], f.c.leader()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	leaving := 0
	for _, m := range f.memory {
		if m.leaving {
			leaving++
		}
	}
	switch what := f.rand.IntN(10); {
	case what < 4 && !m.leaving: // a router sends it a new prompt
		word := ""
		for range 2 + f.rand.IntN(6) {
			word += string(rune('a' + f.rand.IntN(3)))
		}
		f.mu.Lock()
		for n, hash := range hashesOf(word) {
			f.words[hash] = word[:n+1]
		}
		f.mu.Unlock()
		m.store(hashesOf(word))
	case what < 9 && l != nil && m != to:
		f.mu.Lock()
		all := f.read(slices.Sorted(maps.Keys(m.has)))
		f.mu.Unlock()
		if len(all) == 0 {
			return
		}
		word, id := all[f.rand.IntN(len(all))], fmt.Sprint("move ", f.rand.Uint64())
		prompt := chunks.Prompt{Space: chunks.Space{Model: memoryFamily.Model}, World: 1, Width: memoryFamily.Width,
			Hashes: []byte(strings.Join(hashesOf(word), ""))}
		err := l.copies.Move(ctx, id, m.id, to.id, prompt, []rune(word))
		f.note("%s of %s from %s to %s: %v", id, word, m.id, to.id, err) // it may fail, as it pleases
	case what == 9 && l != nil && leaving < 2:
		m.leaving = true // also if nobody says whether that is noted
		_, err := l.copies.Copy(ctx, m.id, directory.CopyMark{Drain: true, Bytes: 500})
		f.note("drain of %s: %v", m.id, err)
	}
}

// finish waits until nothing is under way.
func (f *memoryFleet) finish() {
	began := time.Now()
	for open := "?"; open != ""; <-time.After(time.Second) {
		if time.Since(began) > time.Hour {
			f.c.t.Fatalf("after an hour, this is still under way: %s\n%s", open, f.c.state())
		}
		open = ""
		l := f.c.mustLead()
		for _, kind := range []registry.CommandKind{registry.CommandMove, registry.CommandDrain, registry.CommandWarm} {
			for _, ev := range l.machine.Operations(registry.EventFilter{Kind: kind}, 0) {
				if !ev.State.Final() {
					open += fmt.Sprintf("%s %s; ", ev.ID, ev.State)
				}
			}
		}
		for _, m := range f.memory {
			if x := l.machine.directory.CopyMark(m.id); x.Event != "" && !x.Ended {
				open += fmt.Sprintf("%s has %+v; ", m.id, x)
			}
			f.mu.Lock()
			if len(m.reports) > 0 {
				open += fmt.Sprintf("%s has %d reports; ", m.id, len(m.reports))
			}
			f.mu.Unlock()
		}
	}
}

// upgrade stops servers that are drained, and starts them again with nothing.
func (f *memoryFleet) upgrade() {
	l := f.c.mustLead()
	f.mu.Lock()
	f.done.moves = 0
	for _, ev := range l.machine.Operations(registry.EventFilter{Kind: registry.CommandMove}, 0) {
		if ev.State == registry.EventDone {
			f.done.moves++
		}
	}
	f.mu.Unlock()
	for _, m := range f.memory {
		x := l.machine.directory.CopyMark(m.id)
		if m.leaving = x.Ended; !x.Ended {
			continue
		}
		ev, _ := l.machine.Operation(x.Event)
		f.note("the drain of %s was over at %v: %s", m.id, time.UnixMicro(int64(ev.Finished)).Sub(simStart), ev.State)
		f.mu.Lock()
		savedAll := ev.State == registry.EventDone && !strings.Contains(ev.Detail, `"reason"`)
		if f.done.drains++; !savedAll {
			f.done.partial++
		}
		for hash := range m.has {
			if savedAll && !f.elsewhere(hash, m) {
				f.c.h.failf("%s is drained, and nobody else has %q: %s", m.id, f.words[hash], ev.Detail)
			}
		}
		f.mu.Unlock()
		m.deregister()
		m.start()
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		_, err := l.copies.Copy(ctx, m.id, directory.CopyMark{})
		if cancel(); err != nil {
			f.c.h.failf("warm-up of %s: %v", m.id, err)
		}
	}
}

func (f *memoryFleet) Read(context.Context) {}

func (f *memoryFleet) Parent(hash string) (string, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	word, known := f.words[hash]
	if len(word) < 2 {
		return "", known
	}
	return wordHash(word[:len(word)-1]), known
}

func (f *memoryFleet) Append(dst []uint32, hash string) []uint32 {
	f.mu.Lock()
	defer f.mu.Unlock()
	word := f.words[hash]
	return append(dst, uint32(word[len(word)-1]))
}

// RoundTrip is the network between replicas and MP servers. Requests and answers get lost.
func (f *memoryFleet) RoundTrip(r *http.Request) (*http.Response, error) {
	var q struct {
		Keys []struct {
			Hash string `json:"chunk_hash_hex"`
		}
		Tokens []rune `json:"token_ids"`
	}
	if r.Method != "GET" {
		b, err := io.ReadAll(r.Body)
		if err = errors.Join(err, json.Unmarshal(b, &q)); err != nil {
			f.c.h.failf("%s %s: %s: %v", r.Method, r.URL, b, err)
		}
	}
	f.mu.Lock()
	luck, pause := rand.IntN(40), time.Duration(rand.Int64N(int64(50*time.Millisecond)))
	m := f.memory[slices.IndexFunc(f.memory, func(m *memoryServer) bool { return m.id == r.URL.Hostname() })]
	f.mu.Unlock()
	if luck == 0 {
		return nil, errors.New("the request is lost")
	}
	<-time.After(pause)
	status, answer := http.StatusOK, ""
	switch r.Method {
	case "DELETE":
		var hashes []string
		for _, k := range q.Keys {
			hash, err := hex.DecodeString(k.Hash)
			if err != nil {
				f.c.h.failf("%s is no hash: %v", k.Hash, err)
			}
			hashes = append(hashes, string(hash))
		}
		answer = fmt.Sprintf(`{"deleted":%d,"skipped":0,"ok":true}`, m.remove(hashes))
	case "POST":
		id := fmt.Sprint(time.Now().UnixNano(), m.id)
		go m.load(id, strings.ReplaceAll(string(q.Tokens), "\x00", ""))
		status, answer = http.StatusAccepted,
			fmt.Sprintf(`{"request_id":%q,"chunks":%d,"status":"submitted"}`, id, len(q.Tokens))
	default:
		f.mu.Lock()
		l := f.loads[r.URL.Path[strings.LastIndex(r.URL.Path, "/")+1:]]
		f.mu.Unlock()
		if answer = `{"status":"pending"}`; l.ended {
			answer = fmt.Sprintf(`{"status":"completed","found_keys":%d,"total_keys":%d}`, l.found, l.total)
		}
	}
	if luck == 1 {
		return nil, errors.New("the answer is lost")
	}
	return &http.Response{StatusCode: status, Header: http.Header{}, Body: io.NopCloser(bytes.NewBufferString(answer)),
		Request: r}, nil
}

// remove deletes what there is a copy of.
func (m *memoryServer) remove(hashes []string) int {
	f := m.in
	f.mu.Lock()
	hashes = slices.DeleteFunc(hashes, func(hash string) bool { return !m.has[hash] })
	for _, hash := range hashes {
		if delete(m.has, hash); !f.elsewhere(hash, m) {
			f.c.h.failf("%s has deleted %q, and nobody else has it", m.id, f.words[hash])
		}
	}
	f.done.deleted += len(hashes)
	words := f.read(hashes)
	f.mu.Unlock()
	f.note("%s deletes %s", m.id, words)
	if len(hashes) > 0 {
		m.change(directory.Delete, hashes)
	}
	return len(hashes)
}

// load fetches the beginning of a prompt, as far as somebody has it.
func (m *memoryServer) load(id, word string) {
	f := m.in
	<-time.After(300 * time.Millisecond)
	f.mu.Lock()
	n, hashes := 0, hashesOf(word)
	for n < len(hashes) && (m.has[hashes[n]] || f.elsewhere(hashes[n], m)) {
		n++
	}
	f.loads[id] = memoryLoad{true, n, len(hashes)}
	fresh := slices.DeleteFunc(hashes[:n:n], func(hash string) bool { return m.has[hash] })
	f.done.loaded += len(fresh)
	f.mu.Unlock()
	if len(fresh) > 0 {
		m.store(fresh)
	}
}
