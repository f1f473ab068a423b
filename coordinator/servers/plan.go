package servers

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

const (
	// maxRequest is how many keys a request has at most. LMCache gives up a delete in L2 after
	// 30 s, and reports nothing then.
	maxRequest = 1000
	// maxVictims bounds one look, in copies. The next one takes the rest.
	maxVictims = 200_000
)

// plan is what one look has found.
type plan struct {
	now      time.Time
	over     map[string]*tenant
	requests map[string][]*request // by server
	copies   int
	sharing  map[string][]directory.Server // who can delete in a shared pool, by backend

	sent chan struct{} // closed when all requests are answered
	late time.Time     // when all should be reported, set before
}

// tenant is one over its quota.
type tenant struct {
	quota int64
	bytes int64  // what can be deleted now
	most  int64  // copies that are still to go
	last  string // the newest chunk that goes
	// more has the shares where one more is asked for: if that is reported, the others are not there. Each has as many
	// copies that are still to be looked at.
	more map[share]int64
}

// request is what one server is asked to delete.
type request struct {
	to           directory.Server
	backend      string
	copies       []victim // at most maxRequest
	clock        uint64   // of the table, when it was sent
	done, failed bool     // neither: it was not sent
	due          []victim // deleted, and yet to be reported
	reported     int      // copies
}

func (p *plan) all() []*request { return slices.Concat(slices.Collect(maps.Values(p.requests))...) }

// victim is a copy that a server is asked to delete.
type victim struct {
	chunks.Key
	from     share
	by       *request
	silently bool // nobody will report that
}

// address is an adapter of a server.
type address struct{ server, backend string }

// plan finds the tenants that are over their quota, and the copies that they have needed least
// recently.
func (e *evictor) plan(ctx context.Context, now time.Time) *plan {
	p := &plan{now: now, over: map[string]*tenant{}, requests: map[string][]*request{},
		sharing: map[string][]directory.Server{}, sent: make(chan struct{})}
	if e.opts.Directory.HasQuotas() {
		e.compare(p)
		e.choose(ctx, p)
		// Those of whom nothing was chosen have their turn at the next look.
		maps.DeleteFunc(p.over, func(_ string, t *tenant) bool { return t.last == "" })
	}
	return p
}

// compare notes which tenants are over their quota, and how much is to go. What nobody can delete
// now does not count: others would have to make room for it.
func (e *evictor) compare(p *plan) {
	total := map[string]int64{}
	stored := e.opts.Directory.Chunks().Usage()
	stored = slices.DeleteFunc(stored, func(u chunks.Usage) bool { return u.Tier != chunks.L2 })
	for _, u := range stored {
		total[u.Salt] += u.Bytes
	}
	maps.DeleteFunc(total, func(salt string, bytes int64) bool {
		isFor := func(round *plan) bool { return round.over[salt] != nil }
		return !e.exceeded(salt, bytes) || slices.ContainsFunc(e.rounds, isFor)
	})
	for _, u := range stored {
		in := share{u.Salt, directory.PoolOf(&u.Holder)}
		if total[u.Salt] == 0 || e.rests(p, in) {
			continue
		}
		if _, can := e.deleter(p, u.Instance, in.Pool); !can {
			continue
		}
		t := p.over[u.Salt]
		if t == nil {
			t = &tenant{quota: e.opts.Directory.Limit(u.Salt), more: map[share]int64{}}
			p.over[u.Salt] = t
		}
		t.bytes += u.Bytes
		t.most += u.Keys
		if x := e.troubles[in]; x != nil && x.pause > 0 {
			t.more[in] += u.Keys
		}
	}
	maps.DeleteFunc(p.over, func(salt string, t *tenant) bool { return !e.exceeded(salt, t.bytes) })
	for _, t := range p.over {
		if t.quota > 0 {
			t.most = max(int64(e.opts.Eviction.Ratio*float64(t.most)), 1)
		}
	}
}

// stands reports whether a tenant still has the quota for which something is deleted.
func (e *evictor) stands(p *plan, salt string) bool {
	return e.opts.Directory.Limit(salt) == p.over[salt].quota
}

// exceeded reports whether a tenant has to make room if it has so much.
func (e *evictor) exceeded(salt string, bytes int64) bool {
	quota := e.opts.Directory.Limit(salt)
	return quota != directory.None && bytes > 0 && float64(bytes) >= e.opts.Eviction.Watermark*float64(quota)
}

// choose plans requests for the copies that tenants have needed least recently: about as many as are
// to go, but whole chunks, since a part of one serves nobody. Those that are pinned stay, in
// whichever group.
func (e *evictor) choose(ctx context.Context, p *plan) {
	salts := make(map[string]bool, len(p.over))
	for salt := range p.over {
		salts[salt] = true
	}
	open := map[address]*request{}
	for entry := range e.opts.Directory.Chunks().Oldest(salts, func() bool { return ctx.Err() == nil }) {
		t, chunk := p.over[entry.Salt], string(entry.Hash)+string(entry.Tags)
		enough, full := t.most <= 0 && chunk != t.last, p.copies >= maxVictims && chunk != t.last
		if enough && len(t.more) == 0 || full {
			delete(salts, entry.Salt)
			continue
		}
		pinned := e.opts.Directory.Pinned(entry.Key) > 0
		for i := range entry.Placements {
			at := &entry.Placements[i]
			in := share{entry.Salt, directory.PoolOf(&at.Holder)}
			_, more := t.more[in]
			if t.more[in]--; t.more[in] <= 0 {
				delete(t.more, in)
			}
			if pinned || enough && !more || e.rests(p, in) {
				continue
			}
			to, can := e.deleter(p, at.Instance, in.Pool)
			if !can {
				continue
			}
			if t.most--; t.most < 0 {
				delete(t.more, in)
			}
			if !enough {
				t.last = chunk
			}
			q := open[address{to.ID, at.Backend}]
			if q == nil || len(q.copies) == maxRequest {
				q = &request{to: to, backend: at.Backend}
				open[address{to.ID, at.Backend}], p.requests[to.ID] = q, append(p.requests[to.ID], q)
			}
			q.copies = append(q.copies, victim{entry.Key, in, q, e.silently(to.ID, at)})
			p.copies++
		}
	}
}

// deleter returns who deletes what a server has stored in a pool: that one, or if it has left, say, another one that
// has the pool.
func (e *evictor) deleter(p *plan, by string, in directory.Pool) (directory.Server, bool) {
	s, has := e.opts.Directory.Mounts(by, in)
	if has && !e.rests(p, address{by, in.Backend}) {
		return s, true
	}
	all := e.sharing(p, in)
	if len(all) == 0 {
		return s, false
	}
	return all[rand.IntN(len(all))], true
}

// sharing returns who can delete in a shared pool now.
func (e *evictor) sharing(p *plan, in directory.Pool) []directory.Server {
	if in.Instance != "" {
		return nil
	}
	all, known := p.sharing[in.Backend]
	if !known {
		rests := func(s directory.Server) bool { return e.rests(p, address{s.ID, in.Backend}) }
		all = slices.DeleteFunc(e.opts.Directory.Mounting(in), rests)
		p.sharing[in.Backend] = all
	}
	return all
}
