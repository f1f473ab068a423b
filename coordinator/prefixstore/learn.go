package prefixstore

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/blend"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// MP servers report a chunk's token IDs at most once, and some report none. Routers and operators send whole prompts
// with every query and pin, though. While the store has gaps, it takes the missing content from those prompts. It keeps
// a prompt only up to its last cached chunk, whose hash verifies everything before it.

const (
	// maxOffers is the number of prompts that may wait for learnLoop.
	maxOffers = 256
	// maxOfferBytes limits the memory of all prompts that the store has copied and not yet finished with.
	maxOfferBytes = 32 << 20
	// learnDutyCycle limits learnLoop to 1/learnDutyCycle of a core.
	learnDutyCycle = 10
	// fruitlessPause is an extra pause after a millisecond of work that has filled no gap. A gap in a prompt that is
	// never queried again can last indefinitely, and should not slow down other queries.
	fruitlessPause = 90 * time.Millisecond
	// gapFreeScansToStop is the number of consecutive coverage scans without a gap after which the store stops asking
	// for prompts.
	gapFreeScansToStop = 3
)

// recheckDelays are the waits between the attempts to learn a prompt. A router queries before its engine computes the
// prompt, so the last chunks are cached only later.
var recheckDelays = [...]time.Duration{2 * time.Second, 8 * time.Second, 50 * time.Second}

// Prompt is a prompt from a request, with the hashes of its complete chunks.
type Prompt struct {
	Tokens    []uint32
	ChunkSize int
	// Hashes holds the concatenated hashes of the chunks, in order.
	Hashes []byte
	// Cached reports whether a server holds a chunk of the prompt. It is called from another goroutine.
	Cached func(hash []byte) bool
}

// offer is the part of an offered prompt that may still be of use.
type offer struct {
	Prompt
	// parent is the hash of the chunk before the first one in Hashes, or empty at the start of the prompt.
	parent []byte
	// dueAt is the time of the next attempt.
	dueAt time.Time
}

func (p *Prompt) numChunks() int { return len(p.Tokens) / p.ChunkSize }

func (p *Prompt) hash(i int) []byte {
	width := len(p.Hashes) / p.numChunks()
	return p.Hashes[i*width : (i+1)*width]
}

func (p *Prompt) bytes() int64 { return int64(4*len(p.Tokens) + len(p.Hashes)) }

// learner is the state that Offer shares with learnLoop.
type learner struct {
	// running is true while learnLoop runs.
	running atomic.Bool
	// scansLeft is positive while the store may have gaps. See gapFreeScansToStop.
	scansLeft atomic.Int32
	offers    chan *offer
	// offerBytes is the size of the offers in the channel.
	offerBytes atomic.Int64
}

// ExpectGaps makes the store ask for prompts, because chunks may be cached whose content it lacks.
func (s *Store) ExpectGaps() { s.learner.scansLeft.Store(gapFreeScansToStop) }

// recordCoverage starts or stops asking for prompts, after a complete scan.
func (s *Store) recordCoverage(c Coverage) {
	if c.Traceable < c.Cached {
		s.ExpectGaps()
	} else if left := s.learner.scansLeft.Load(); left > 0 {
		s.learner.scansLeft.CompareAndSwap(left, left-1)
	}
}

// WantsPrompts reports whether Offer is worth calling. It takes no lock.
func (s *Store) WantsPrompts() bool {
	l := &s.learner
	return l.scansLeft.Load() > 0 && l.running.Load() && len(l.offers) < cap(l.offers)
}

// Offer hands a prompt to the background task that fills the store's gaps. It never waits, and drops the prompt if that
// task is behind.
//
// Ownership: Offer copies the prompt.
func (s *Store) Offer(p Prompt) {
	l := &s.learner
	p.Tokens = p.Tokens[:p.numChunks()*p.ChunkSize]
	if len(p.Tokens) == 0 || l.offerBytes.Load()+p.bytes() > maxOfferBytes/2 {
		return
	}
	p.Tokens = slices.Clone(p.Tokens)
	p.Hashes = slices.Clone(p.Hashes)
	l.offerBytes.Add(p.bytes())
	select {
	case l.offers <- &offer{Prompt: p}:
	default:
		l.offerBytes.Add(-p.bytes())
	}
}

// rechecks holds the offers that wait for another attempt. Queue i has those that wait for recheckDelays[i], so each
// queue is in order of dueAt.
type rechecks struct {
	queues [len(recheckDelays)][]*offer
	bytes  int64
}

// add schedules the attempt that follows the given number of rechecks. If memory is short, it drops the offers that
// have had the most attempts.
func (r *rechecks) add(o *offer, done int, now time.Time) {
	if done == len(r.queues) || len(o.Tokens) == 0 {
		return
	}
	o.dueAt = now.Add(recheckDelays[done])
	r.queues[done] = append(r.queues[done], o)
	r.bytes += o.bytes()
	for i := len(r.queues) - 1; i >= 0; i-- {
		for r.bytes > maxOfferBytes/2 && len(r.queues[i]) > 0 {
			r.pop(i)
		}
	}
}

func (r *rechecks) pop(queue int) *offer {
	o := r.queues[queue][0]
	r.queues[queue][0] = nil
	r.queues[queue] = r.queues[queue][1:]
	r.bytes -= o.bytes()
	return o
}

// next returns the queue whose first offer is due soonest, or -1 if all are empty.
func (r *rechecks) next() int {
	soonest := -1
	for i, queue := range r.queues {
		if len(queue) > 0 && (soonest < 0 || queue[0].dueAt.Before(r.queues[soonest][0].dueAt)) {
			soonest = i
		}
	}
	return soonest
}

// learnLoop learns from offered prompts until ctx ends.
func (s *Store) learnLoop(ctx context.Context) {
	s.learner.running.Store(true)
	defer s.learner.running.Store(false)
	var waiting rechecks
	var worked time.Duration
	extraPause := fruitlessPause
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		timer.Stop()
		queue := waiting.next()
		if queue >= 0 {
			timer.Reset(time.Until(waiting.queues[queue][0].dueAt))
		}
		var o *offer
		rechecksDone := 0
		select {
		case <-ctx.Done():
			return
		case o = <-s.learner.offers:
			s.learner.offerBytes.Add(-o.bytes())
		case <-timer.C:
			o = waiting.pop(queue)
			rechecksDone = queue + 1
		}
		began := time.Now()
		if s.learn(o) {
			extraPause = 0
		}
		waiting.add(o, rechecksDone, began)
		worked += time.Since(began)
		if worked >= time.Millisecond {
			backoff.Sleep(ctx, (learnDutyCycle-1)*worked+extraPause)
			worked = 0
			extraPause = fruitlessPause
		}
	}
}

// learn stores the missing content of o up to its last chunk that is in use, and leaves the rest in o. It reports
// whether it has stored anything.
func (s *Store) learn(o *offer) (learned bool) {
	end := o.numChunks()
	for end > 0 && !s.isWanted(o.hash(end-1)) && !o.Cached(o.hash(end-1)) {
		end--
	}
	if end == 0 {
		return false
	}
	var packed []byte
	for i := range end {
		if hash := o.hash(i); !s.isComplete(hash) {
			c := Chunk{Hash: hash, Offset: -1, Parent: o.parent, ParentKnown: true}
			packed, c.Width = blend.Pack(packed[:0], o.Tokens[i*o.ChunkSize:(i+1)*o.ChunkSize])
			c.Packed = packed
			changed := s.put(&c, true, 0)
			if changed {
				s.mu.Lock()
				s.counters.learned++
				s.mu.Unlock()
				learned = true
			}
		}
		o.parent = o.hash(i)
	}
	o.Hashes = slices.Clone(o.Hashes[end*len(o.parent):])
	o.Tokens = slices.Clone(o.Tokens[end*o.ChunkSize:])
	o.parent = slices.Clone(o.parent)
	return learned
}

// isWanted reports whether a chunk is the known parent of another one, which needs it even if no server holds it.
func (s *Store) isWanted(hash []byte) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, n := s.index.find(hash)
	return n != nil && n.numChildren > 0
}
