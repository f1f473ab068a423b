package servers

import (
	"math"
	"time"

	"github.com/zeebo/xxh3"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// LMCache evicts when its memory is four fifths full, and refuses what does not fit then. So a server is filled up
	// to there, and gets no more than this part of its memory in one request.
	usableMemory = 0.8
	largestPart  = 0.05
	// How many loads in a row may bring nothing, before a server is asked for no more until the next look, or at all.
	maxVain    = 3
	maxVainAll = 12

	firstWait   = time.Minute      // for the first report of a server that is warmed
	engineWait  = 15 * time.Minute // for its engine, which loads its model first
	engineSoon  = 5 * time.Minute  // for engines of others that have started lately
	engineAgain = 30 * time.Second // until these are asked again
)

// target is a server that may get something.
type target struct {
	directory.Server
	memory int64 // bytes that it can use
	sent   int64 // that others were to send since the look
	came   int64 // that it has reported of them
	part   int64 // that one request may load
	rest   bool  // it is asked after the next look
}

// lookAtTargets finds out who may get something, and for how much there is room at the server that is warmed.
func (y *copier) lookAtTargets() {
	d, memory, least := y.opts.Directory, map[string]int64{}, int64(math.MaxInt64/2)
	for _, c := range d.Capacities() {
		if c.Tier == chunks.L1 {
			memory[c.Instance] += c.Bytes
		}
	}
	for _, has := range memory {
		least = min(least, has)
	}
	y.targets, y.used, y.sent, y.room = nil, map[int64]map[string]int64{}, map[node]*target{}, math.MaxInt64
	for id := range d.Members().IDs {
		s, known := d.Server(id)
		unheard := d.Unheard(id)
		if !known || (id == y.server.ID) == y.order.Drain || y.order.Drain && unheard && !y.young(s) {
			continue
		}
		has, told := memory[id]
		if !told {
			has = least
		}
		t := &target{Server: s, memory: int64(usableMemory * float64(has)), part: int64(largestPart * float64(has))}
		y.targets = append(y.targets, t)
		if y.order.Drain {
			t.rest = d.Quiet(id) || unheard
		} else {
			t.rest = d.Quiet(id) || (unheard || !told) && age(s) < firstWait
			y.room = t.memory - y.usedBy(t, y.order.Window)
		}
	}
}

// young reports whether a server's engine may still be loading its model.
func (y *copier) young(s directory.Server) bool {
	if y.order.Drain {
		return age(s) < engineSoon
	}
	return y.now.Copied == 0 && time.Since(y.gained) < engineWait
}

// age is the time since a server has registered, which does not begin anew with each leader.
func age(s directory.Server) time.Duration { return time.Since(time.UnixMicro(int64(s.At))) }

// usedBy returns how much of its memory a server had used within some seconds, without what has come since the look.
func (y *copier) usedBy(t *target, seconds int64) int64 {
	if y.used[seconds] == nil {
		worth := y.opts.Directory.Worth(registry.Micros(time.Now().UnixMicro()), time.Duration(seconds)*time.Second)
		used := map[string]int64{}
		for _, t := range y.targets {
			used[t.ID] = worth[t.ID][chunks.L1].Used - t.came
		}
		y.used[seconds] = used
	}
	return y.used[seconds][t.ID]
}

// hasRoom reports whether a server can take some bytes of a path: only what it has not used since the path was may go
// for them, or for a server that is warmed what it has not used lately.
func (y *copier) hasRoom(t *target, p *path, bytes int64) bool {
	for window := y.order.Window; y.usedBy(t, window)+t.sent+bytes > t.memory; window /= 2 {
		if !y.order.Drain || window/2 < 60*max(p.idle, 1) {
			return false
		}
	}
	return true
}

// why returns why a server cannot take some bytes of a path, or "".
func (y *copier) why(t *target, p *path, bytes int64) string {
	again, lacks := y.unfit[p.end.unfit(t.ID)]
	switch {
	case y.opts.Directory.Draining(t.ID), lacks && !y.young(t.Server):
		return noOtherServer
	case y.vain[t.ID] >= maxVainAll:
		return notLoaded
	case t.rest, lacks && time.Now().Before(again):
		return later
	case !y.hasRoom(t, p, bytes):
		return noRoom
	}
	return ""
}

// choose returns who loads a path: who has most quarters of it already, or is getting them, else always the same for a
// prompt. So conversations stay together, and the next leader goes on where this one was. Whoever has failed to is the
// last choice. If nobody can, it returns why.
func (y *copier) choose(l *load) (why string) {
	has, each, best := map[string]int{}, l.bytes/int64(l.wanted), uint64(0)
	for _, f := range y.opts.Directory.Chunks().Usable(l.prompt(), nil) {
		has[f.Instance] = f.L1
	}
	coming, getter := len(l.hashes), (*target)(nil)
	for ; coming > 0 && getter == nil; coming-- {
		getter = y.sent[node{l.end.engine, l.hashes[coming-1]}]
	}
	sum, tried := xxh3.HashString(l.end.hash), y.tried[l.end]
	why = noOtherServer
	for _, t := range y.targets {
		n := has[t.ID]
		bytes := int64(len(l.hashes)-n) * each
		if not := y.why(t, l.path, bytes); not != "" {
			if why == noOtherServer || not == later {
				why = not
			}
			continue
		}
		soon := n
		if t == getter {
			soon = max(n, coming+1)
		}
		rank := 1 + uint64(4*soon/len(l.hashes))<<60 + xxh3.HashStringSeed(t.ID, sum)>>5
		if t.ID != tried {
			rank |= 1 << 63
		}
		if rank > best {
			best, l.to, l.has, l.size = rank, t, n, bytes
		}
	}
	return why
}
