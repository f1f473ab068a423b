package hitrate

import (
	"math/bits"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// An MP server reports a chunk that it has loaded exactly like one that its engine has computed. The difference is
// where the chunk was at the time:
//
//   - In the server's own L2 or in shared storage: it was loaded.
//   - Nowhere: it was computed.
//   - Only on other servers: it was recomputed, unless the server uses P2P. In that case the server's count of loaded
//     keys decides how many of these chunks were loaded, and the rest were recomputed.
//
// Drains, warm-ups, moves and prefetches are all loads, so they need no special treatment. A copy on a server that is
// draining or gone is no missed opportunity, because a router could not have used it.

// stores counts the L1 stores of one server.
type stores struct {
	p2p bool
	// fromStart is true if the counts begin with the first batch of the server's process.
	fromStart bool
	// fresh and elsewhere count chunks by model: those that no server held, and those that only others held.
	fresh, elsewhere map[string]uint64
	// elsewhereKeys and storageKeys count the keys, of all ranks, that were on other servers, and that were
	// in storage or on a draining peer.
	elsewhereKeys, storageKeys uint64
}

// storeWatcher classifies the L1 stores that the directory applies. It implements directory.StreamObserver.
type storeWatcher struct {
	directory *directory.Directory

	mu       sync.Mutex
	byServer map[string]*stores // since the server's last take
	found    chunks.Found       // scratch space
}

func newStoreWatcher(d *directory.Directory) *storeWatcher {
	return &storeWatcher{directory: d, byServer: map[string]*stores{}}
}

// Observes excludes the servers of multi-node engines, which store different data under the same keys.
func (w *storeWatcher) Observes(server string) bool { return !w.directory.MultiNode(server) }

func (w *storeWatcher) Deleted(string, chunks.Space, []byte) {}

func (w *storeWatcher) BatchApplied(b *directory.Batch, _ directory.StreamState) {
	isFirst := b.Seq == 1 && b.Part == 0
	isL1Store := b.Type == directory.Store && b.Tier == chunks.L1
	if !isFirst && !isL1Store {
		return
	}
	server, registered := w.directory.Server(b.Instance)
	w.mu.Lock()
	defer w.mu.Unlock()
	s := w.byServer[b.Instance]
	if s == nil || isFirst && s.p2p { // The loads of the previous process can no longer be scraped.
		s = &stores{fresh: map[string]uint64{}, elsewhere: map[string]uint64{}}
		w.byServer[b.Instance] = s
	}
	s.fromStart = s.fromStart || isFirst
	if !isL1Store || !registered {
		return
	}
	s.p2p = s.p2p || server.P2PURL != ""
	for _, run := range b.Runs {
		family := &b.Families[run.Family]
		// Every rank and object group stores the same tokens, so only the first of each counts chunks.
		countsChunks := run.Ranks&1 != 0 && family.Group == 0 && isFirstRank(family.Ranks)
		if !countsChunks && !s.p2p {
			continue
		}
		fresh, elsewhere, inStorage := w.classify(&server, family, run)
		ranks := uint64(bits.OnesCount16(run.Ranks))
		s.elsewhereKeys += elsewhere * ranks
		s.storageKeys += inStorage * ranks
		if countsChunks {
			s.fresh[family.Model] += fresh
			s.elsewhere[family.Model] += elsewhere
		}
	}
}

// isFirstRank reports whether a packed kv_rank has the global rank 0. See chunks.KVRank.
func isFirstRank(kvRank int64) bool { return kvRank>>16&0xff == 0 }

// classify counts the chunks of a run by where they were before the server stored them in L1. The caller holds w.mu.
func (w *storeWatcher) classify(server *directory.Server, family *chunks.Family, run chunks.Run) (
	fresh, elsewhere, inStorage uint64) {
	const batchChunks = 64 // bounds the scratch space, since a chunk can have a copy on every server
	table := w.directory.Chunks()
	var lastHolder string // consecutive chunks usually have the same holder
	var routable bool
	isRoutable := func(holder string) bool {
		if holder != lastHolder {
			_, registered := w.directory.Server(holder)
			lastHolder, routable = holder, registered && !w.directory.Draining(holder)
		}
		return routable
	}
	for hashes := run.Hashes; len(hashes) > 0 && family.Width > 0; {
		batch := hashes[:min(len(hashes), batchChunks*family.Width)]
		hashes = hashes[len(batch):]
		table.Lookup(*family, batch, &w.found)
		for i := range w.found.Chunks {
			var loadable, onOthers, onLeaving bool
			for _, c := range w.found.Chunks[i].Copies {
				switch {
				case c.Ranks&run.Ranks == 0:
				case c.Tier == chunks.L2 && (c.Shared || c.Instance == server.ID):
					loadable = true
				case c.Instance == server.ID || onOthers:
				case isRoutable(c.Instance):
					onOthers = true
				default:
					onLeaving = onLeaving || c.Tier == chunks.L1
				}
			}
			switch {
			case loadable, !onOthers && onLeaving && server.P2PURL != "":
				inStorage++
			case onOthers:
				elsewhere++
			default:
				fresh++
			}
		}
	}
	return fresh, elsewhere, inStorage
}

// take returns the stores of a server since the last call, or nil if there were none.
func (w *storeWatcher) take(server string) *stores {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := w.byServer[server]
	delete(w.byServer, server)
	return s
}

// retain discards the stores of servers that are not registered.
func (w *storeWatcher) retain() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for id := range w.byServer {
		if _, registered := w.directory.Server(id); !registered {
			delete(w.byServer, id)
		}
	}
}

// loadAccount matches the loads that one server process has counted with the stores that it has reported.
type loadAccount struct {
	open    bool
	started float64 // identifies the process
	loads   uint64  // reading.loadedKeys at the last scrape
	credit  uint64  // loaded keys whose store events have not been seen yet
	// settled is false until the events of the loads before the first scrape have had a round to arrive.
	settled bool
}

// recomputedFraction returns the fraction of s.elsewhere that loads do not explain, or false if it is unknown. The
// stores must have been taken before the server was scraped, so that r includes all of their loads. s may be nil, and r
// is nil after a failed scrape.
func (a *loadAccount) recomputedFraction(s *stores, r *reading) (fraction float64, known bool) {
	if r == nil {
		*a = loadAccount{}
		return 0, false
	}
	restarted := a.open && (a.started != r.started || r.loadedKeys < a.loads)
	if s != nil && s.fromStart {
		*a = loadAccount{open: true, started: r.started, settled: true}
	} else if !a.open || restarted {
		*a = loadAccount{open: true, started: r.started, loads: r.loadedKeys, settled: r.loadedKeys == 0}
		if restarted || !a.settled { // The stores may be from the previous process, or from earlier loads.
			return 0, false
		}
	}
	a.credit += r.loadedKeys - a.loads
	a.loads = r.loadedKeys
	known = a.settled && r.countsLoads
	a.settled = true
	if s == nil {
		return 0, known
	}
	loaded := min(s.elsewhereKeys, a.credit)
	a.credit -= loaded
	a.credit -= min(s.storageKeys, a.credit)
	if s.elsewhereKeys == 0 {
		return 0, known
	}
	return 1 - float64(loaded)/float64(s.elsewhereKeys), known
}

// computedTokens returns the computed and recomputed tokens among a server's stores. It returns nothing for a server
// with P2P whose loads are unknown.
func (a *loadAccount) computedTokens(s *stores, r *reading, chunkSize int64) byModel {
	fraction, known := a.recomputedFraction(s, r)
	switch {
	case s == nil || s.p2p && !known:
		return nil
	case !s.p2p:
		fraction = 1
	}
	if chunkSize == 0 { // Servers before LMCache 0.5.7 do not report it.
		chunkSize = tokens.DefaultChunkSize
	}
	computed := byModel{}
	for model, fresh := range s.fresh {
		recomputed := uint64(fraction*float64(s.elsewhere[model]) + 0.5)
		computed.add(modelLabel(model), figures.Tokens{
			Computed:   (fresh + recomputed) * uint64(chunkSize),
			Recomputed: recomputed * uint64(chunkSize),
		})
	}
	return computed
}
