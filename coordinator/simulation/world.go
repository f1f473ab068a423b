package simulation

import (
	"fmt"
	"runtime/debug"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/repair"
	"github.com/kvctrl/kvctrl/coordinator/storage/evict"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// epoch is the true time at the start of every run. A synctest bubble starts at the same time.
var epoch = time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC)

// world is one run of the simulation: a cluster, a fleet and the oracle on one event queue.
type world struct {
	queue
	verdict
	seed   uint64
	hasher *tokens.Hasher
	// readReport converts a report into batches. It is parseReport, except in benchmarks.
	readReport func(p *process, report *mpmodel.Report, sent time.Time) []directory.Batch
	// flaky makes the network and the log lose, delay and duplicate some messages.
	flaky bool
	// eventsBlocked simulates a known outage of Kafka, and kafkaLag how far its consumer's progress trails the present.
	eventsBlocked bool
	kafkaLag      time.Duration
	// pageSize is jobs.Env.PageSize for the next leader.
	pageSize int
	// These are the settings of a Fleet. The functions may be nil.
	noL1Repair        bool
	intercept         func(plan.Action) (handled bool)
	configureEviction func(*evict.Env)
	configureRepairer func(*repair.Options) // The leader runs no Repairer without it.
	onDelete          func(server string, keys []chunks.Key)
	// lateDeletes is the number of delete requests that are held back inside servers.
	lateDeletes int
	// disputed makes the delete gate behave as if the replicas' states differed.
	disputed bool

	cluster *cluster
	erasers erasers
	servers []*server
	oracle  *oracle // nil in benchmarks, random layouts and storage fleets
	layout  *layout // nil unless the run has a random layout, which has its own oracle
	storage storagePolicy

	counts map[string]int // what has happened, for the coverage check

	tracing    bool
	trace      strings.Builder
	chunkNames map[string]string // chunk hash -> short name in the trace
}

func newWorld(seed uint64, chunkSize int, tracing bool) *world {
	hasher, err := tokens.New(tokens.Blake3, chunkSize)
	if err != nil {
		panic(err)
	}
	w := &world{
		seed: seed, hasher: hasher, tracing: tracing, readReport: parseReport,
		counts: map[string]int{}, chunkNames: map[string]string{}, lapses: map[string]string{},
	}
	w.cluster = newCluster(w)
	return w
}

// time returns the true time, which no part of the product can read.
func (w *world) time() time.Time { return epoch.Add(w.now) }

func (w *world) random(actor string) random { return newRandom(w.seed, actor) }

func (w *world) directory() *directory.Directory { return w.cluster.directory }

func (w *world) server(id string) *server {
	for _, s := range w.servers {
		if s.id == id {
			return s
		}
	}
	panic("no server " + id)
}

// runFor runs the world for a while, or until a strict invariant is violated.
func (w *world) runFor(d time.Duration) { w.await(d, func() bool { return false }) }

// await runs the world until done returns true, and reports whether that happened in time and without a violation.
func (w *world) await(timeout time.Duration, done func() bool) (ok bool) {
	defer func() {
		if cause := recover(); cause != nil {
			w.violate("no panic", "%v\n%s", cause, debug.Stack())
		}
	}()
	return w.runUntil(w.now+timeout, func() bool { return w.violation != "" || done() }) && w.violation == ""
}

// afterCommit checks the invariants that a log entry can violate.
func (w *world) afterCommit() {
	w.oracle.afterCommit()
	if w.layout != nil {
		w.layout.checkPurges()
	}
}

func (w *world) count(what string) { w.counts[what]++ }

func (w *world) tracef(format string, args ...any) {
	if w.tracing {
		fmt.Fprintf(&w.trace, "%8.3f %s\n", w.now.Seconds(), fmt.Sprintf(format, args...))
	}
}

// names is a list of objects that formats itself only if it is printed.
type names struct {
	w       *world
	objects []mpmodel.Object
}

func (w *world) names(objects ...mpmodel.Object) names { return names{w: w, objects: objects} }

// String lists the objects as model/salt/chunk.rank, with a "w" for the second object group. It omits a model and salt
// that equal those of the previous object.
func (n names) String() string {
	var list []string
	var previous mpmodel.Object
	for _, o := range n.objects {
		name := fmt.Sprint(n.w.chunkName(o.Hash), ".", o.Rank, strings.Repeat("w", o.Group))
		if o.Model != previous.Model || o.Salt != previous.Salt {
			name = o.Model + "/" + o.Salt + "/" + name
		}
		list = append(list, name)
		previous = o
	}
	return fmt.Sprint(list)
}

func (w *world) chunkName(hash string) string {
	if name, ok := w.chunkNames[hash]; ok {
		return name
	}
	return fmt.Sprintf("%.4x", hash)
}

// prompt is a prompt with its token IDs and a name for the trace.
type prompt struct {
	mpmodel.Prompt
	salt   string
	tokens []int64
	name   string
}

func (p *prompt) String() string { return p.name }

// newPrompt hashes a prompt, and names its new chunks.
func (w *world) newPrompt(engine mpmodel.Engine, salt string, tokenIDs []int64) *prompt {
	p := &prompt{Prompt: mpmodel.NewPrompt(w.hasher, engine, salt, tokenIDs), salt: salt, tokens: tokenIDs}
	if !w.tracing {
		return p
	}
	var chunks []string
	for _, c := range p.Chunks {
		if w.chunkNames[c.Hash] == "" {
			w.chunkNames[c.Hash] = fmt.Sprint("c", len(w.chunkNames))
		}
		chunks = append(chunks, w.chunkNames[c.Hash])
	}
	p.name = fmt.Sprint(engine.Model, "/", salt, "/", chunks)
	return p
}

// hashes returns the concatenated chunk hashes.
func (p *prompt) hashes() (hashes []byte) {
	for _, c := range p.Chunks {
		hashes = append(hashes, c.Hash...)
	}
	return hashes
}

func (p *prompt) narrowTokens() []uint32 {
	ids := make([]uint32, len(p.tokens))
	for i, id := range p.tokens {
		ids[i] = uint32(id)
	}
	return ids
}

// areEventsBlocked implements jobs.Env.EventsBlocked.
func (w *world) areEventsBlocked(until time.Time) bool {
	return w.eventsBlocked || w.kafkaLag > 0 && w.time().Add(-w.kafkaLag).Before(until)
}
