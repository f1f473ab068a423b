package servers

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/pause"
	"github.com/kvctrl/kvctrl/registry"
)

// MaxRequests is how many prompts may be loaded at a time for one server.
const MaxRequests = 64

const (
	maxWanted = 1 << 18         // parts of chunks that are looked for at once
	lookAgain = 5 * time.Minute // servers come, go and are drained meanwhile
	soonAgain = 5 * time.Second // or then, if something can only be loaded later
)

// Reasons why something is unsaved.
const (
	forgotten     = "tokens_forgotten"
	noOtherServer = "no_other_server"
	noRoom        = "no_room"
	notLoaded     = "not_loaded"
	later         = "later" // never told: it is tried again
)

var errStopped = errors.New("stopped") // by a person

// copier drains or warms a server. It has other servers load the prompts that only that one has, or that one those that
// others use. Servers fetch them from each other's memory, or from a storage that they share.
//
// All but load is on one goroutine.
type copier struct {
	*Commander
	server directory.Server
	order  directory.Copying
	texts  Texts
	pace   pace
	gained time.Time // when it began, or has last copied something

	working bool // it holds a place in copiers
	now     Copied
	left    int64 // bytes that are still to be copied
	room    int64 // for how many there is room at a server that is warmed
	unsaved map[string]Unsaved
	tried   map[node]string   // which server has failed to load a path, by its end
	given   map[node]string   // up, likewise, and why
	fleet   directory.Version // when they were
	paths   []*path           // to be loaded
	putOff  bool              // some of the last look can only be loaded later
	loads   []*load           // to be reported
	open    atomic.Int64      // those that are under way

	targets []*target
	used    map[int64]map[string]int64 // bytes, within so many seconds
	sent    map[node]*target           // who gets a chunk since the look
	unfit   map[unfit]time.Time        // who has no engine of a kind, and is asked again then if it is young
	vain    map[string]int             // loads in a row that have brought a server nothing
}

func newCopier(c *Commander, s directory.Server, x directory.Copying) *copier {
	return &copier{
		Commander: c, server: s, order: x, room: math.MaxInt64,
		tried: map[node]string{}, given: map[node]string{}, unfit: map[unfit]time.Time{}, vain: map[string]int{},
	}
}

// turn waits until this server may be worked on.
func (y *copier) turn(ctx context.Context) error {
	for {
		select {
		case y.copiers <- struct{}{}:
			y.working = true
			return nil
		case <-time.After(time.Second):
			if err := y.wanted(); err != nil {
				return err
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// rest lets others work.
func (y *copier) rest() {
	if y.working {
		<-y.copiers
	}
	y.working = false
}

// run looks what is wanted, has that loaded, and looks again, since engines go on. It ends with a look that finds
// nothing to copy, or no less than the one before: then engines store faster than others load. A look for which it has
// waited does not count.
func (y *copier) run(ctx context.Context) (err error) {
	if err := y.turn(ctx); err != nil {
		return err
	}
	defer y.rest()
	y.gained = time.Now()
	if y.texts, err = y.opts.Texts(); err != nil {
		return err
	}
	for before := int64(math.MaxInt64); y.room > 0; {
		waits := y.expects()
		if waits {
			y.rest()
			pause.For(ctx, soonAgain)
			if err := y.turn(ctx); err != nil {
				return err
			}
		}
		if err := errors.Join(ctx.Err(), y.wanted()); err != nil {
			return err
		}
		y.look(ctx)
		if !waits && (len(y.paths) == 0 || y.now.Left >= before) {
			return ctx.Err()
		}
		before = y.now.Left
		if err := y.copyAll(ctx); err != nil {
			return err
		}
	}
	return nil
}

// expects reports whether more can be copied soon than now.
func (y *copier) expects() bool {
	given := len(y.given)
	if now := y.opts.Directory.Version(); now != y.fleet { // somebody may take what nobody could
		y.fleet = now
		maps.DeleteFunc(y.given, func(_ node, why string) bool { return why != notLoaded })
	}
	if y.order.Drain && y.emptiedFor(y.server.ID) { // what it got just now may soon be nowhere else
		return true
	}
	return (y.putOff || len(y.given) < given) && time.Since(y.gained) < engineWait // a fleet may change for ever
}

// wanted returns an error if the server has gone, or nobody wants this any more.
func (y *copier) wanted() error {
	if err := y.there(y.server); err != nil {
		return err
	}
	s, _ := y.opts.Directory.Server(y.server.ID)
	now := s.Copying()
	if now.Event != y.order.Event {
		return errStopped
	}
	y.order.Window, y.order.Requests = now.Window, min(max(now.Requests, 1), MaxRequests) // load reads the rest
	y.pace.perSecond.Store(now.Bytes)
	return nil
}

// look finds paths to what is wanted, the most used first, and notes what cannot be copied.
func (y *copier) look(ctx context.Context) {
	d, now := y.opts.Directory, registry.Micros(time.Now().UnixMicro())
	y.texts.Read(ctx)
	y.lookAtTargets()
	y.unsaved, y.paths, y.putOff, y.left = map[string]Unsaved{}, nil, false, 0
	short, window := chunks.Shortage{More: true}, time.Duration(y.order.Window)*time.Second
	for short.More && len(y.paths) == 0 && ctx.Err() == nil {
		short = d.Wanted(y.server.ID, y.order.Drain, now, window, short.Next, maxWanted)
		paths, lost := pathsTo(short.Wanted, y.texts)
		for _, w := range lost {
			if n, known := d.ContentLen([]byte(w.Hash)); known && int64(n) < d.ChunkSize() {
				y.left -= w.Bytes // nobody looks up a prompt's last, short chunk
			} else {
				y.leave(forgotten, w.Keys, w.Bytes)
			}
		}
		for _, p := range paths {
			if why := y.given[p.end]; why != "" {
				y.leave(why, p.keys, p.bytes)
			} else {
				y.paths = append(y.paths, p)
			}
		}
	}
	y.left += short.Bytes
	y.tell()
}

// leave notes what cannot be copied. It says so unless a server that is warmed has something better.
func (y *copier) leave(why string, keys, bytes int64) {
	y.left -= bytes
	if y.order.Drain || why == notLoaded || why == noOtherServer && y.now.Copied == 0 {
		u := y.unsaved[why]
		y.unsaved[why] = Unsaved{why, u.Keys + keys, u.Bytes + bytes}
	}
}

func (y *copier) tell() {
	y.now.Left = max(min(y.left, y.room), 0)
	y.now.Unsaved = slices.SortedFunc(maps.Values(y.unsaved),
		func(a, b Unsaved) int { return cmp.Compare(b.Bytes, a.Bytes) })
	y.underway.Store(y.order.Event, y.now)
}
