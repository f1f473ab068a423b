package servers

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/pause"
)

const (
	maxParts    = 32               // of a path that are loaded one after the other
	maxReported = 1024             // paths that are loaded, and not reported yet
	longestLoad = 10 * time.Minute // of one request

	// How often a server is asked whether it has loaded something: the loads of a drain ask 250 times a second
	// together.
	askedEvery, askedAtLeast = 50 * time.Millisecond, time.Second
	betweenLoads             = 4 * time.Millisecond
)

var errNothing = errors.New("it got hold of nothing")

// load is a path that a server is to load.
type load struct {
	*path
	hashes []string
	tokens []int64
	to     *target
	has    int   // chunks, from the beginning
	size   int64 // bytes of the others
	err    error
	late   time.Time
}

// copyAll has the paths loaded, and waits for the reports. After some time, the next look finds those that are left.
func (y *copier) copyAll(ctx context.Context) error {
	var running sync.WaitGroup
	defer running.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	ended, until := make(chan *load, MaxRequests), time.Now().Add(lookAgain)
	tick := time.NewTicker(lookEvery)
	defer tick.Stop()
	for {
		for len(y.paths) > 0 && y.open.Load() < y.order.Requests && len(y.loads) < maxReported && ctx.Err() == nil {
			p := y.paths[0]
			if y.tried[p.end] == "" && !time.Now().Before(until) {
				y.paths = nil
				break
			}
			l := &load{path: p, hashes: p.hashes()}
			why := y.choose(l)
			if l.to == nil && why == noRoom && y.open.Load() > 0 && !y.order.Drain { // there is some if a load fails
				break
			}
			y.paths = y.paths[1:]
			switch {
			case l.to != nil:
				y.open.Add(1)
				y.begin(l)
				running.Go(func() { l.err = y.load(ctx, l); ended <- l })
			case why == later:
				y.putOff = true
				if !y.order.Drain && y.targets[0].rest {
					y.paths = nil
				}
			case why == noRoom && !y.order.Drain: // it need not get all
				y.paths, y.room = nil, 0
			default:
				y.giveUp(p, why)
			}
		}
		if len(y.paths) == 0 && y.open.Load() == 0 && len(y.loads) == 0 {
			y.tell()
			return nil
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case l := <-ended:
			y.open.Add(-1)
			l.tokens, l.late = nil, time.Now().Add(reportedWithin)
			if l.err != nil {
				y.failed(l)
			} else {
				y.loads = append(y.loads, l)
			}
		case <-tick.C:
			y.settle()
			y.tell()
			if err := y.wanted(); err != nil {
				return err
			}
		}
	}
}

// begin counts what a server is to load, and finds its tokens.
func (y *copier) begin(l *load) {
	l.to.sent += l.size
	var ids []uint32
	for _, hash := range l.hashes {
		y.sent[node{l.end.engine, hash}] = l.to
		ids = y.texts.Append(ids, hash)
	}
	for _, id := range ids {
		l.tokens = append(l.tokens, int64(id))
	}
}

// giveUp notes that a path cannot be copied.
func (y *copier) giveUp(p *path, why string) {
	y.given[p.end] = why
	y.leave(why, p.keys, p.bytes)
}

func (l *load) prompt() chunks.Prompt {
	return chunks.Prompt{Space: l.end.Space, World: l.end.world, Width: len(l.hashes[0]),
		Hashes: []byte(strings.Join(l.hashes, ""))}
}

// load has a path loaded, in parts for which neither the limit nor the target's memory is too small.
func (y *copier) load(ctx context.Context, l *load) error {
	each := max(l.bytes/int64(l.wanted), 1)
	part := l.to.part
	if limit := y.pace.perSecond.Load(); limit > 0 {
		part = min(part, limit)
	}
	most, size := max(int(part/each), len(l.hashes)/maxParts, 1), len(l.tokens)/len(l.hashes)
	for n := l.has; n < len(l.hashes); {
		more := min(most, len(l.hashes)-n)
		if !y.pace.wait(ctx, int64(more)*each) {
			return ctx.Err()
		}
		p := Prompt{Model: l.end.Model, WorldSize: int64(l.end.world), Tokens: l.tokens[:(n+more)*size],
			Salt: l.end.Salt, Tags: l.end.Tags}
		if y.order.Drain && l.onDisk { // peers read each other's memory only
			_ = y.loadAt(ctx, y.server, p, 0) // what it does not load is missing there
		}
		if err := y.loadAt(ctx, l.to.Server, p, float64(n)/float64(n+more)); err != nil {
			return err
		}
		n += more
	}
	return nil
}

// loadAt has a server load a prompt of which it has a part, and waits until it says that it has it.
func (y *copier) loadAt(ctx context.Context, to directory.Server, p Prompt, has float64) error {
	ctx, cancel := context.WithTimeout(ctx, longestLoad)
	defer cancel()
	s, err := y.opts.Client.Prefetch(ctx, to, p)
	for began := time.Now(); err == nil && s.ID != ""; err = y.there(to) {
		if !pause.For(ctx, patience(time.Since(began), y.open.Load())) {
			return ctx.Err()
		}
		if ended, found := y.loaded(ctx, to, s.ID); ended && found <= has {
			return errNothing
		} else if ended {
			return nil
		}
	}
	return err
}

// patience returns how long a server is left alone that has been loading something for so long, while so many loads are
// open. The more there are, the less is lost if one is noticed later.
func patience(took time.Duration, open int64) time.Duration {
	return min(max(askedEvery, time.Duration(open)*max(betweenLoads, took/MaxRequests)), askedAtLeast)
}

// noLayout is how LMCache says that no engine of the kind has told the server yet what its chunks look like.
const noLayout = "no layout registered"

// failed has a path tried once more, by another server if there is one, or gives it up.
func (y *copier) failed(l *load) {
	y.opts.Logger.Debug("a server does not load a prompt", "from", y.server.ID, "to", l.to.ID, "error", l.err)
	l.to.sent -= l.size
	var e *Error
	answered := !errors.As(l.err, &e) || e.Failure == Refused // else it may be restarting
	if Refuses(l.err, noLayout) {
		y.unfit[l.end.unfit(l.to.ID)] = time.Now().Add(engineAgain)
	} else {
		if !l.to.rest {
			y.vain[l.to.ID]++
			l.to.rest = e != nil || y.vain[l.to.ID]%maxVain == 0
		}
		if answered && y.tried[l.end] != "" {
			y.giveUp(l.path, notLoaded)
			return
		}
		if answered {
			y.tried[l.end] = l.to.ID
		}
	}
	y.paths = slices.Insert(y.paths, 0, l.path)
}

// settle counts what is reported.
func (y *copier) settle() {
	now := time.Now()
	y.loads = slices.DeleteFunc(y.loads, func(l *load) bool {
		there := y.hasAll(l.to.ID, l.prompt())
		if there {
			delete(y.vain, l.to.ID)
			l.to.came += l.size
			y.gained = now
			y.now.Copied, y.left, y.room = y.now.Copied+l.bytes, y.left-l.bytes, y.room-l.bytes
		} else if now.After(l.late) {
			y.failed(l)
		}
		return there || now.After(l.late)
	})
}

// pace spreads bytes over time.
type pace struct {
	perSecond atomic.Int64 // 0: no limit
	mu        sync.Mutex
	last      time.Time // when some went
	bytes     int64     // how many
}

// wait waits until some bytes may go, and reports whether ctx is still alive.
func (p *pace) wait(ctx context.Context, bytes int64) bool {
	for {
		p.mu.Lock()
		ahead := time.Duration(0)
		if limit := p.perSecond.Load(); limit > 0 {
			ahead = time.Until(p.last.Add(time.Duration(float64(p.bytes) / float64(limit) * float64(time.Second))))
		}
		if ahead <= 0 {
			p.last, p.bytes = time.Now(), bytes
		}
		p.mu.Unlock()
		if ahead <= 0 {
			return ctx.Err() == nil
		}
		if !pause.For(ctx, min(ahead, lookEvery)) { // the limit may change
			return false
		}
	}
}
