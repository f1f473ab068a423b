package jobs

import (
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

const (
	// maxParts is the most requests into which the rate limit and the size of L1 split one prefix. Each request carries
	// the token IDs from the start of the prompt.
	maxParts = 32

	// shortTimeoutBytesPerSecond extends shortPrefetchTimeout for a large prefetch that another target could take.
	shortTimeoutBytesPerSecond = 100 << 20
	// longPrefetchTimeout and longTimeoutBytesPerSecond apply if no other target is available.
	longPrefetchTimeout       = 2 * time.Minute
	longTimeoutBytesPerSecond = 10 << 20

	// noLayoutMessage is part of LMCache's rejection of a prefetch while no engine for the model is connected.
	noLayoutMessage = "no layout registered"
)

// Reasons why a transfer fails, besides those of a prefetch.
var (
	errFoundNothing = errors.New("the prefetch found none of the missing chunks")
	errFoundPart    = errors.New("the prefetch found only some of the missing chunks")
	errNotStaged    = errors.New("the drained server did not load the chunks from its L2")
)

// load is one attempt to copy one prefix into one target's L1.
type load struct {
	*prefix
	hashes []string // of all chunks of the prefix, in prompt order
	tokens []int64  // of the entire prefix; nil while they are not needed
	source directory.Server

	target *target
	// presentChunks is the number of leading chunks that the target has, and expectedChunks includes those that it is
	// receiving. transferBytes is the size of the others.
	presentChunks, expectedChunks int
	transferBytes                 int64
	displaces                     displacement
	// hasAlternative is true if another target could take the prefix.
	hasAlternative bool
	// awaitsRoom is true if a target has no room for the prefix yet, but will have.
	awaitsRoom bool
	// absentBefore is true for the wanted chunks that the target lacked when the load started.
	absentBefore map[*wantedChunk]bool
	// probeModel is true if the drained server has the whole prefix in L1, and the model has not been tried yet.
	probeModel bool

	// isStaged is true if the load has references in the staging area, and stagedKeys holds the keys to delete once it
	// has released them.
	isStaged, released bool
	stagedKeys         []chunks.Key
	// stagingObstacle is the reason why the drained server cannot read its L2. The load then takes what is in L1.
	stagingObstacle string
	// sourceFellShort is true if the drained server's own prefetch has missed chunks, so the target is not to blame.
	sourceFellShort bool

	// complete is true if the target has found every chunk of the prefix.
	complete   bool
	loaded     []*wantedChunk // the wanted chunks that the target should report
	finishedAt time.Time
	repair     *indexRepair
}

// prompt returns the load's prefix as chunk hashes, for lookups in the directory.
func (l *load) prompt() chunks.Prompt {
	return chunks.Prompt{
		Space:  l.last.Space,
		World:  l.last.worldSize,
		Width:  len(l.hashes[0]),
		Hashes: []byte(strings.Join(l.hashes, "")),
	}
}

// request returns a prefetch request for the first chunkCount chunks of the load's prefix.
func (l *load) request(chunkCount int) plan.Prompt {
	return plan.Prompt{
		Model:     l.last.Model,
		WorldSize: int64(l.last.worldSize),
		Tokens:    l.tokens[:chunkCount*(len(l.tokens)/len(l.hashes))],
		Salt:      l.last.Salt,
		Tags:      l.last.Tags,
	}
}

// transfer makes a target prefetch successively longer parts of a load's prefix.
type transfer struct {
	c *copier
	*load
	// isRepair is true if the target should have the prefix already, so the duration says nothing about the link.
	isRepair bool
	done     func(plan.PrefetchResult, error)

	// The running request adds the chunks from begin to end.
	begin, end int
	running    *prefetch
	waiting    *admission
}

// startTransfer starts a transfer, and passes the result of its last prefetch to done. The error is nil if the target
// has all chunks that it can load. done is not called before startTransfer returns.
func (c *copier) startTransfer(l *load, isRepair bool, done func(plan.PrefetchResult, error)) *transfer {
	t := &transfer{c: c, load: l, isRepair: isRepair, done: done, begin: l.presentChunks}
	// A target that seems to have everything still gets one request, which proves that it does.
	t.next()
	return t
}

func (t *transfer) cancel() {
	t.waiting.withdraw()
	t.c.abandonPrefetch(t.running)
}

func (t *transfer) bytes() int64 { return int64(t.end-t.begin) * t.bytesPerChunk() }

// next chooses the size of the next part, and requests it when the rate limits allow.
func (t *transfer) next() {
	partBytes := t.target.maxRequestBytes
	if limit := t.c.job.Copy.BytesPerSecond; limit > 0 {
		partBytes = min(partBytes, limit)
	}
	partChunks := max(partBytes/t.bytesPerChunk(), int64(len(t.hashes)/maxParts))
	partChunks = max(min(partChunks, t.c.sizer.size(t.target.Lease)/t.bytesPerChunk()), 1)
	t.end = t.begin + int(min(partChunks, int64(len(t.hashes)-t.begin)))

	t.waiting = &admission{bytes: t.bytes()}
	t.c.limiter.admit(t.waiting, func() {
		t.target.pacer.admit(t.waiting, func() {
			if t.isStaged && t.stagingObstacle == "" && !t.isRepair {
				t.stage()
			} else {
				t.fetch()
			}
		})
	})
}

// stage has the drained server load the part from its L2, because peers read only each other's L1.
func (t *transfer) stage() {
	timeout := prefetchTimeout(t.bytes(), false)
	t.running = t.c.prefetchThen(t.source, t.request(t.end), timeout, func(result plan.PrefetchResult, err error) {
		if err != nil {
			t.c.handleStagingFailure(t.load, err)
			t.done(result, errNotStaged)
			return
		}
		t.sourceFellShort = !result.Forgotten && !t.foundLoadable(result)
		t.fetch()
	})
}

func (t *transfer) fetch() {
	began, timeout := t.c.Now(), prefetchTimeout(t.bytes(), t.hasAlternative)
	t.running = t.c.prefetchThen(t.target.Server, t.request(t.end), timeout, func(result plan.PrefetchResult, err error) {
		took, sizer := t.c.Since(began), &t.c.sizer
		if err != nil {
			if errors.Is(err, errPrefetchTimeout) && !t.isRepair {
				sizer.failed(t.target.Lease, t.bytes())
			}
			t.done(result, err)
			return
		}
		switch {
		case t.foundLoadable(result):
			if !t.isRepair {
				sizer.succeeded(t.target.Lease, t.bytes(), took)
			}
			if t.begin = t.end; t.end < len(t.hashes) {
				t.next()
			} else {
				t.done(result, nil)
			}
		case took >= slowFailure && t.end-t.begin > 1 && !t.sourceFellShort && !t.isRepair:
			sizer.failed(t.target.Lease, t.bytes())
			t.next()
		case result.FoundKeys*int64(t.end) <= result.TotalKeys*int64(t.begin):
			t.done(result, errFoundNothing)
		default:
			t.done(result, errFoundPart)
		}
	})
}

// foundLoadable reports whether a prefetch of the current part has found all chunks that exist. LRU often evicts the
// beginning of a prompt first. The rest is still worth saving, because an engine recomputes only what is missing.
func (t *transfer) foundLoadable(result plan.PrefetchResult) bool {
	if result.FoundAll() || result.Forgotten {
		return result.FoundAll()
	}
	family := t.wanted[0].Family
	family.Group = 0
	var loadable int64
	for _, hash := range t.hashes[:t.end] {
		if t.c.loadable(t.load, family, hash) {
			loadable++
		}
	}
	return result.FoundKeys*int64(t.end) >= result.TotalKeys*loadable
}

// loadable reports whether the directory lists a chunk in a place from which a load can get it.
func (c *copier) loadable(l *load, family chunks.Family, hash string) bool {
	var entry chunks.Entry
	canStage := l.isStaged && l.stagingObstacle == ""
	reachable := func(p chunks.Placement) bool {
		return p.Tier == chunks.L1 || p.Shared || p.Instance == l.target.ID || canStage && p.Instance == l.source.ID
	}
	for _, key := range plan.AppendKeys(nil, family, []byte(hash), l.wanted[0].Ranks) {
		if !c.Directory.Chunks().Find(key, &entry) || !slices.ContainsFunc(entry.Placements, reachable) {
			return false
		}
	}
	return true
}

// prefetchTimeout returns the timeout of a prefetch. It grows with the size, up to an hour, and is shorter if another
// target could take the prefix.
func prefetchTimeout(bytes int64, hasAlternative bool) time.Duration {
	const longest = int64(time.Hour / time.Second)
	if hasAlternative {
		return max(shortPrefetchTimeout, time.Duration(min(bytes/shortTimeoutBytesPerSecond, longest))*time.Second)
	}
	return max(longPrefetchTimeout, time.Duration(min(bytes/longTimeoutBytesPerSecond, longest))*time.Second)
}
