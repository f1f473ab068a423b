package reports

import (
	"bytes"
	"cmp"
	"context"
	"encoding/gob"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// This file lets a starting replica take over the totals of the others.

const (
	// partBytes is the size of a response, which the peer port limits. A busy engine takes about 1 KB of a ledger.
	partBytes = 2 << 20
	maxParts  = 64
	// A replica keeps up to maxCopies encoded ledgers for others, each for copyLifetime after the last request.
	maxCopies    = 8
	copyLifetime = time.Minute
	// patience is how long a replica with a leader waits for the ledgers of members that do not respond.
	patience = hitrate.Window
)

// catchingUp is the progress of a replica that has no totals yet.
type catchingUp struct {
	ledgers map[string]*ledger // those that have arrived, by member
	tried   time.Time          // the start of the last attempt
	waited  time.Duration      // with a leader
}

// catchUp asks the other replicas for their ledgers, and settles this one if it has heard enough. Serve calls it every
// exchangeInterval.
func (c *Collector) catchUp(ctx context.Context, p *catchingUp) {
	if c.HasTotals() {
		return
	}
	if p.ledgers == nil {
		p.ledgers = map[string]*ledger{}
	}
	isComplete := c.opts.IsCurrent() // Until then, it may not know the members.
	if isComplete && !p.tried.IsZero() {
		p.waited += time.Since(p.tried)
	}
	p.tried = time.Now()
	for _, member := range c.opts.Members.OtherMembers() {
		if p.ledgers[member] != nil {
			continue
		}
		if other, err := c.fetchLedger(ctx, member); err == nil {
			p.ledgers[member] = other
		} else {
			isComplete = false
		}
	}
	others, isOverdue := slices.Collect(maps.Values(p.ledgers)), p.waited >= patience
	if isComplete || isOverdue || slices.ContainsFunc(others, func(l *ledger) bool { return l.IsSettled }) {
		c.settle(others)
		p.ledgers = nil
	}
}

// fetchLedger copies the ledger of another replica, in parts.
func (c *Collector) fetchLedger(ctx context.Context, member string) (*ledger, error) {
	var encoded bytes.Buffer
	for part := range maxParts {
		reply := leaderrpc.CallAll(ctx, c.opts.Members, []string{member}, ledgerPath, fmt.Appendln(nil, c.id, part))[0]
		if reply.Err != nil {
			return nil, reply.Err
		}
		if encoded.Write(reply.Value); len(reply.Value) != partBytes {
			break
		}
	}
	other := newLedger()
	return other, gob.NewDecoder(&encoded).Decode(other)
}

// settle gives all ledgers the same reports, and continues with the one that has counted most.
func (c *Collector) settle(others []*ledger) {
	c.lock()
	defer c.mu.Unlock()
	all := append(others, c.ledger)
	for _, l := range all {
		for _, other := range all {
			if other != l {
				l.absorb(other)
			}
		}
	}
	c.ledger = slices.MaxFunc(all, func(a, b *ledger) int {
		return cmp.Or(cmp.Compare(a.Fleet.Total.prompt(), b.Fleet.Total.prompt()), cmp.Compare(a.Now, b.Now))
	})
	c.ledger.IsSettled = true
	c.origin = time.Now().Add(-c.ledger.Now)
}

// copies holds the encoded ledgers that other replicas are fetching, so that all parts of one belong together, and a
// request that has timed out need not wait again.
type copies struct {
	mu          sync.Mutex
	byRequester map[uint64]*ledgerCopy
}

type ledgerCopy struct {
	encoded func() []byte
	used    time.Time
}

// get returns the copy for a requester. It makes one only for the first part, and otherwise returns nil.
func (c *copies) get(requester uint64, part int, encode func() []byte) *ledgerCopy {
	c.mu.Lock()
	defer c.mu.Unlock()
	found := c.byRequester[requester]
	if found == nil {
		if part != 0 {
			return nil
		}
		found = &ledgerCopy{encoded: sync.OnceValue(encode)}
		if requester != 0 && len(c.byRequester) < maxCopies {
			c.byRequester[requester] = found
		}
	}
	found.used = time.Now()
	return found
}

func (c *copies) expire() {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.byRequester, func(_ uint64, l *ledgerCopy) bool { return time.Since(l.used) > copyLifetime })
}

// serveLedger responds with a part of the ledger. A replica of 0.17 sends an empty request, and gets the first.
func (c *Collector) serveLedger(w http.ResponseWriter, r *http.Request) {
	var requester uint64
	var part uint8
	_, _ = fmt.Fscan(io.LimitReader(r.Body, 64), &requester, &part)
	found := c.copies.get(requester, int(part), c.encodeLedger)
	if found == nil {
		http.Error(w, "the copy of the ledger has expired", http.StatusGone)
		return
	}
	encoded := found.encoded()
	rest := encoded[min(int(part)*partBytes, len(encoded)):]
	_, _ = w.Write(rest[:min(partBytes, len(rest))]) // After an error, the other replica asks again.
}

// encodeLedger uses gob, which takes a fifth of the bytes of JSON. Heartbeats wait only while it clones the ledger.
func (c *Collector) encodeLedger() []byte {
	c.lock()
	clone := c.ledger.clone()
	c.mu.Unlock()
	var encoded bytes.Buffer
	if err := gob.NewEncoder(&encoded).Encode(clone); err != nil {
		panic("bug: encode the ledger: " + err.Error())
	}
	return encoded.Bytes()
}
