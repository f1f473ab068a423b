package executor

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// This file models what an LMCache worker does with a command, with and without the engine plugin. The parts
// "transfers" and "plugin" of interop check the same behavior with real engines.

// How long a source waits for a destination that does not respond. See also awaitFirstContact.
const (
	transferTimeout       = 30 * time.Second
	pluginTransferTimeout = 15 * time.Second
)

// rank is one worker process. Its methods expect the caller to hold fleet.mu, unless the fleet is idle.
type rank struct {
	*worker
	engine  *engine
	id      int64
	fences  bool  // its plugin checks fences, and spares the pins of other prompts
	term    int64 // the highest that it has accepted, which it never forgets, because no test replaces its cluster
	started time.Time
	died    time.Time
	alive   context.Context
	kill    context.CancelFunc
	// The requests and cache events that wait for the worker's loop.
	inbox, outbox []func()
	isLooping     bool

	chunks map[string]map[registry.Key]*chunk // by location
	free   []*page                            // of the CPU cache, in the order of reuse
	leaked int                                // pages that are permanently lost
	uses   int                                // the clock of the LRU policy

	peers      map[*rank]bool // those that it has connected to
	silent     bool           // executes commands without responding
	stuck      bool           // waits for memory on the loop that serves its peers
	lastServed time.Time
	removals   []removal // from the CPU cache

	lastReport chan struct{}    // closed once the latest cache events have been delivered
	skipped    map[string]int64 // by location, the lost events that no later one has revealed yet
}

type removal struct {
	at  time.Time
	key registry.Key
}

type chunk struct {
	compressed     bool
	wasIndexBehind bool                 // cache events were on their way when it was compressed
	pins           map[string]time.Time // their ends, by the name of the prompt
	moved          bool                 // has a reference that LMCache never releases
	page           *page
	used           int
}

func (c *chunk) isEvictable() bool { return !c.moved && !c.isPinned("") }

// isPinned reports whether the chunk has a pin, apart from that of one prompt.
func (c *chunk) isPinned(except string) bool {
	for name, end := range c.pins {
		if name != except && time.Now().Before(end) {
			return true
		}
	}
	return false
}

// page is the memory of one chunk. It is finalized once Python has run its finalizer; see release.
type page struct{ finalized bool }

// put stores chunks without allocating memory.
func (r *rank) put(location string, c chunk, keys ...registry.Key) {
	for _, key := range keys {
		r.uses++
		c.used = r.uses
		r.chunks[location][key] = new(c)
	}
	r.note(&r.engine.admissions, location, keys)
	r.report(location, keys, false)
}

func (r *rank) remove(location string, keys ...registry.Key) {
	for _, key := range keys {
		if c := r.chunks[location][key]; c != nil {
			r.release(c.page, c.moved)
		}
		if location == cpu {
			r.removals = append(r.removals, removal{time.Now(), key})
		}
		delete(r.chunks[location], key)
	}
	r.report(location, keys, true)
}

// release frees a page. A page that a move still references is freed only by its finalizer. Python runs that only once,
// so the page is lost if the same happens to it again.
func (r *rank) release(p *page, referenced bool) {
	switch {
	case p == nil:
	case referenced && p.finalized:
		r.leaked++
	default:
		p.finalized = p.finalized || referenced
		r.free = append(r.free, p)
	}
}

// evictable returns the chunks that can make room, except those of keep, with the least recently used first.
func (r *rank) evictable(keep []registry.Key) []registry.Key {
	held := r.chunks[cpu]
	keys := slices.DeleteFunc(slices.Collect(maps.Keys(held)), func(key registry.Key) bool {
		return !held[key].isEvictable() || slices.Contains(keep, key)
	})
	slices.SortFunc(keys, func(a, b registry.Key) int { return cmp.Compare(held[a].used, held[b].used) })
	return keys
}

// allocate returns n pages, or as many as it can free.
func (r *rank) allocate(n int, keep []registry.Key) (pages []*page) {
	if r.engine.capacity == 0 { // A cache without a limit does not track its pages, so they are nil.
		return make([]*page, n)
	}
	if missing := n - len(r.free); missing > 0 {
		victims := r.evictable(keep)
		r.remove(cpu, victims[:min(missing, len(victims))]...)
	}
	n = min(n, len(r.free))
	pages = r.free[:n:n]
	r.free = r.free[n:]
	return pages
}

// admit puts chunks into the CPU cache, one for each page.
func (r *rank) admit(keys []registry.Key, pages []*page, moved bool) {
	r.put(cpu, chunk{moved: moved}, keys[:len(pages)]...)
	for i, p := range pages {
		r.chunks[cpu][keys[i]].page = p
	}
}

// serve caches a prompt, as a request does.
func (r *rank) serve(keys []registry.Key) {
	r.lastServed = time.Now()
	missing := r.lacks(cpu, keys)
	r.admit(missing, r.allocate(len(missing), keys), false)
	if r.engine.hasDisk {
		r.put(disk, chunk{}, r.lacks(disk, r.prefix(cpu, keys))...)
	}
}

// lacks returns those of the keys that a location does not hold.
func (r *rank) lacks(location string, keys []registry.Key) []registry.Key {
	return slices.DeleteFunc(slices.Clone(keys), func(key registry.Key) bool { return r.chunks[location][key] != nil })
}

// prefix returns the leading keys that a location holds.
func (r *rank) prefix(location string, keys []registry.Key) []registry.Key {
	if i := slices.IndexFunc(keys, func(key registry.Key) bool { return r.chunks[location][key] == nil }); i >= 0 {
		return keys[:i]
	}
	return keys
}

// checkFence returns an error if the worker's plugin rejects a request.
func (r *rank) checkFence(f lmcache.Fence) error {
	switch {
	case !r.fences:
	case r.isOtherThan(f.Instance, f.Worker):
		return errors.New(pluginwire.PhraseFenced + ": its address now belongs to another worker")
	case f.Term != noTerm && f.Term < r.term:
		return errors.New(pluginwire.PhraseFenced + ": it is from an earlier term")
	}
	r.term = max(r.term, f.Term)
	return nil
}

func (r *rank) isOtherThan(instance string, worker int64) bool {
	return instance != "" && workerRef(instance, worker) != workerRef(r.engine.name, r.id)
}

// execute runs a request, and returns the chunks that it has acted on.
func (r *rank) execute(req *request) (keys []registry.Key, err error) {
	keysOf := r.engine.fleet.keys
	switch m := req.msg.(type) {
	case *lmcache.ClearWorkerMsg:
		if m.Location == cpu || r.engine.plugin {
			keys = r.clear(req, m.Location, slices.Sorted(maps.Keys(r.chunks[m.Location])))
		}
	case *lmcache.PinWorkerMsg:
		switch pin := pluginwire.ParsePin(m.Location); {
		case !pin.Clear:
			keys = r.pin(req.pinName, pin, keysOf(m.Tokens))
		case r.engine.plugin:
			keys = r.clear(req, pin.Location, keysOf(m.Tokens))
		}
	case *lmcache.CompressWorkerMsg:
		return r.convert(req, keysOf(*m.Tokens), true)
	case *lmcache.DecompressWorkerMsg:
		return r.convert(req, keysOf(*m.Tokens), false)
	case *lmcache.MoveWorkerMsg:
		return r.move(req, m)
	}
	return keys, nil
}

// clear removes those of the keys that can be evicted from a location, with the least recently used first.
func (r *rank) clear(req *request, location string, keys []registry.Key) []registry.Key {
	held := r.chunks[location]
	keys = slices.DeleteFunc(keys, func(key registry.Key) bool { return held[key] == nil || !held[key].isEvictable() })
	slices.SortFunc(keys, func(a, b registry.Key) int { return cmp.Compare(held[a].used, held[b].used) })
	r.remove(location, keys...)
	req.cleared = map[string][]registry.Key{location: keys}
	return keys
}

// pin sets or ends the pin of a prompt.
func (r *rank) pin(name string, p pluginwire.Pin, keys []registry.Key) []registry.Key {
	keys = r.prefix(p.Location, keys)
	for _, key := range keys {
		c := r.chunks[p.Location][key]
		if c.pins == nil {
			c.pins = map[string]time.Time{}
		}
		if end := time.Now().Add(cmp.Or(p.TTL, 24*time.Hour)); !r.fences || end.After(c.pins[name]) {
			c.pins[name] = end
		}
		if p.Release {
			delete(c.pins, name)
		}
	}
	return keys
}

// spare returns the chunks that a move or a compression may take, which follow those that other prompts have pinned.
func (r *rank) spare(req *request, location string, keys []registry.Key) []registry.Key {
	for i, key := range keys {
		if c := r.chunks[location][key]; r.fences && c != nil && c.isPinned(req.pinName) {
			req.pinnedChunks = i + 1
		}
	}
	return keys[req.pinnedChunks:]
}

// endPin ends the pin of a request's prompt, if the worker's plugin knows which that is.
func (r *rank) endPin(req *request, location string) {
	for _, c := range r.chunks[location] {
		if r.fences && time.Now().Before(c.pins[req.pinName]) {
			req.endedPin = true
			delete(c.pins, req.pinName)
		}
	}
}

// convert compresses or decompresses the leading chunks of a prompt. It fails if any of them is already in that form,
// except for a decompression with the current plugin.
func (r *rank) convert(req *request, keys []registry.Key, compressed bool) ([]registry.Key, error) {
	held := r.prefix(cpu, keys)
	isConverted := func(key registry.Key) bool { return r.chunks[cpu][key].compressed == compressed }
	keys = slices.Clone(held)
	if compressed {
		keys = r.spare(req, cpu, keys)
	} else if r.fences {
		keys = slices.DeleteFunc(keys, isConverted)
	}
	if slices.ContainsFunc(keys, isConverted) {
		return nil, errors.New("") // a failed assertion
	}
	if compressed && len(keys) > 0 {
		r.endPin(req, cpu)
	}
	for _, key := range keys {
		c := r.chunks[cpu][key]
		c.compressed = compressed
		c.moved, c.pins = false, nil // LMCache replaces the object.
		c.wasIndexBehind = req.wasIndexBehind || r.isIndexBehind()
	}
	r.report(cpu, keys, true)
	r.report(cpu, keys, false)
	return held, nil
}

// isIndexBehind reports whether some of the rank's cache events are on their way, or were lost without a sign.
func (r *rank) isIndexBehind() bool {
	areOnTheirWay := r.lastReport != nil && !isClosed(r.lastReport)
	return areOnTheirWay || r.skipped[cpu] > 0
}

// move reads the leading chunks of a prompt, transfers them, and deletes them unless the message asks for a copy.
func (r *rank) move(req *request, m *lmcache.MoveWorkerMsg) (keys []registry.Key, err error) {
	f := r.engine.fleet
	keys = r.prefix(m.OldPosition, f.keys(*m.Tokens))
	req.found = len(keys)
	if r.engine.plugin {
		var pages []*page
		keys, pages, err = r.readWithPlugin(m.OldPosition, keys)
		if len(pages) > 0 {
			defer func() { r.free = append(r.free, pages...) }()
		}
	} else {
		err = r.read(req, m.OldPosition, keys)
	}
	if err != nil || len(keys) == 0 {
		return nil, err
	}

	if err := r.transfer(req, m, keys); err != nil {
		return nil, err
	}
	if err := r.sleep(f.timing.reply(r)); err != nil {
		return nil, err
	}
	if m.Copy == nil || !*m.Copy {
		req.longestBefore = f.longestPrefix(r.id, req.prompt)
		r.endPin(req, m.OldPosition)
		r.remove(m.OldPosition, r.spare(req, m.OldPosition, keys)...)
		req.deleted = true
		req.longestAfter = f.longestPrefix(r.id, req.prompt)
		req.peerDropped = len(req.peer.prefix(cpu, keys)) < len(keys) || req.peer.alive.Err() != nil
		req.lastServed = r.lastServed
	}
	return keys, nil
}

// read prepares a move's chunks as an unmodified engine does. It takes a reference to each, and never releases it.
func (r *rank) read(req *request, location string, keys []registry.Key) error {
	if location != cpu {
		return r.load(req, keys)
	}

	for _, key := range keys {
		c := r.chunks[cpu][key]
		c.moved = true
		if c.compressed {
			req.harm = harmWrongData
			req.wasIndexCurrent = req.wasIndexCurrent || !c.wasIndexBehind
		}
	}
	return nil
}

// load is read for a disk. It loads each chunk into a new page even if the CPU cache has it, and hangs if there are too
// few pages.
func (r *rank) load(req *request, keys []registry.Key) error {
	isLoaded := func(key registry.Key) bool { return r.chunks[cpu][key] != nil && r.chunks[cpu][key].moved }
	if r.engine.capacity == 0 && slices.ContainsFunc(keys, isLoaded) {
		req.harm = harmSecondLoad
	}
	req.reloaded = slices.DeleteFunc(slices.Clone(keys), func(key registry.Key) bool {
		return r.chunks[cpu][key] == nil || isLoaded(key)
	})
	pages := r.allocate(len(keys), nil)
	if len(pages) < len(keys) {
		req.missingPages = len(keys) - len(pages)
		return r.hang(req, harmNoMemory, r)
	}
	for i, key := range keys {
		if r.chunks[cpu][key] == nil {
			r.admit(keys[i:], pages[i:i+1], true)
		} else {
			r.release(pages[i], true)
		}
	}
	return nil
}

// readWithPlugin returns the chunks that a move can send, and the pages that it has borrowed for them.
func (r *rank) readWithPlugin(location string, keys []registry.Key) ([]registry.Key, []*page, error) {
	if location == cpu {
		if i := slices.IndexFunc(keys, func(key registry.Key) bool { return r.chunks[cpu][key].compressed }); i >= 0 {
			keys = keys[:i]
		}
		return keys, nil, nil
	}
	pages := r.allocate(len(keys), nil)
	if len(pages) == 0 && len(keys) > 0 {
		return nil, nil, errors.New("no room in the source's CPU cache to load a chunk, or its file is unreadable")
	}
	return keys[:len(pages)], pages, nil
}

// transfer has the destination store the chunks that it lacks.
func (r *rank) transfer(req *request, m *lmcache.MoveWorkerMsg, keys []registry.Key) error {
	req.sent = len(keys)
	dest := req.peer
	timeout := transferTimeout
	silence := errors.New("Resource temporarily unavailable") // the error if the destination does not respond
	if r.engine.plugin {
		timeout = pluginTransferTimeout
		silence = errors.New("the destination " + dest.peerURL() + " does not respond; nothing was transferred")
	} else if !r.peers[dest] {
		if err := r.awaitFirstContact(req); err != nil {
			return err
		}
	}
	deadline := time.Now().Add(timeout)
	giveUp := func() error {
		req.peerSilent = true
		return cmp.Or(r.sleep(time.Until(deadline)), silence)
	}
	if !r.awaitPeer(dest, timeout) || dest.stuck {
		return giveUp()
	}

	r.peers[dest] = true

	switch {
	case r.fences && dest.fences && dest.isOtherThan(m.DestInstance, m.DestWorker):
		req.isMisdirected = true
		return errors.New("the destination stored nothing: it is another worker")
	case dest.engine.plugin:
		if err := dest.receiveWithPlugin(keys); err != nil {
			return err
		}
	case dest.engine.old && len(dest.lacks(cpu, keys)) == 0:
		return r.hang(req, harmEmptyTransfer, dest)
	case len(dest.lacks(cpu, keys)) > 0 && r.engine.fleet.timing.losesTransfer(dest):
		req.wasLost = true
	case !dest.receive(req, keys): // The destination waits for memory forever.
		dest.stuck = true
		req.blame(harmNoMemory, dest)
		dest.engine.fail()
		return giveUp()
	}
	req.transferred = len(dest.prefix(cpu, keys))
	return nil
}

// awaitFirstContact waits for a new peer without a timeout, as LMCache does. The peer's restart does not end the wait.
func (r *rank) awaitFirstContact(req *request) error {
	dest := req.peer
	for dest.engine.resumed != nil && dest.alive.Err() == nil && r.alive.Err() == nil {
		r.awaitPeer(dest, time.Hour)
	}
	if err := r.alive.Err(); err != nil {
		return err
	}
	if dest.alive.Err() != nil || dest.stuck {
		return r.hang(req, harmFirstContact, dest)
	}
	return nil
}

// receive reports whether it has found the memory for a transfer. It may evict the chunks that it has just skipped.
func (r *rank) receive(req *request, keys []registry.Key) bool {
	var pages []*page
	for _, key := range keys {
		if r.chunks[cpu][key] == nil {
			req.received = append(req.received, key)
			pages = append(pages, r.allocate(1, nil)...)
		}
	}
	if len(pages) < len(req.received) {
		req.missingPages = len(req.received) - len(pages)
		return false
	}
	r.admit(req.received, pages, true)
	return true
}

// receiveWithPlugin stores all chunks of a transfer or none, and replaces compressed ones.
func (r *rank) receiveWithPlugin(keys []registry.Key) error {
	compressed := slices.DeleteFunc(slices.Clone(keys), func(key registry.Key) bool {
		return r.chunks[cpu][key] == nil || !r.chunks[cpu][key].compressed
	})
	r.remove(cpu, compressed...)

	missing := r.lacks(cpu, keys)
	if r.engine.capacity > 0 && len(missing) > len(r.free)+len(r.evictable(keys)) {
		return errors.New("the destination stored nothing: no room in its CPU cache")
	}
	r.admit(missing, r.allocate(len(missing), keys), false)
	return nil
}

// hang blocks the worker until it is killed.
func (r *rank) hang(req *request, h harm, culprit *rank) error {
	req.blame(h, culprit)
	r.engine.fail()
	r.engine.fleet.unlocked(func() { <-r.alive.Done() })
	return r.alive.Err()
}

// blame records the harm that a request has done, and the state of the worker that has caused it.
func (req *request) blame(h harm, culprit *rank) {
	req.harm = h
	req.culprit = culprit
	req.blamed = time.Now()
	for _, c := range culprit.chunks[cpu] {
		if c.isPinned("") && !c.moved {
			req.pinnedPages++
		}
	}
}
