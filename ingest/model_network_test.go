package ingest

import (
	"context"
	"slices"
	"testing/synctest"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
)

// This file contains the message delivery of TestModel, and the faults that it injects.

// pickBusyConn returns a random connection with undelivered frames, or nil if there is none.
func (sim *simulation) pickBusyConn() *pushConn {
	sim.pushConns = slices.DeleteFunc(sim.pushConns, func(p *pushConn) bool {
		return len(p.frames) == 0 && (p.owner.stopped || p.owner.push != p)
	})
	var busy []*pushConn
	for _, p := range sim.pushConns {
		if len(p.frames) > 0 {
			busy = append(busy, p)
		}
	}
	if len(busy) == 0 {
		return nil
	}
	return pick(sim.t, "connection", busy)
}

func (sim *simulation) deliverMessage() {
	if p := sim.pickBusyConn(); p != nil {
		p.deliver()
	}
}

// drop discards the next n messages.
func (p *pushConn) drop(n int) {
	for _, frame := range p.frames[:n] {
		if m, _ := lmcache.Decode(frame); m.Type() == "BatchedKVOperationMsg" {
			p.owner.lost[m.(*lmcache.BatchedKVOperationMsg).Location] = true
		}
	}
	p.frames = p.frames[n:]
}

// deliver passes the next message to the replica.
func (p *pushConn) deliver() {
	frame := p.frames[0]
	for _, e := range p.owner.sim.newest {
		if e.ref == p.owner.ref && e != p.owner {
			e.overlapsPredecessor = true
		}
	}
	p.frames = p.frames[1:]
	p.to.pull.handleMessage(frame, origin{address: "model", socket: "pull"})
}

// deliverRequests delivers a random engine's pending requests to a random replica.
func (sim *simulation) deliverRequests() {
	e := sim.pickEngine()
	if e == nil {
		return
	}
	to := pick(sim.t, "replica", sim.replicas)
	e.deliverRequest(&e.replyConn, to, to.reply)
	e.deliverRequest(&e.heartbeatConn, to, to.heartbeat)
}

func (e *simEngine) deliverRequest(d *dealerConn, to *simReplica, socket *router) {
	if d.pending != nil && !d.delivered {
		d.delivered = true
		socket.handleRequest(context.Background(),
			zmtp.Message{Peer: d.identity, Parts: [][]byte{nil, lmcache.Append(nil, d.pending)}, From: "model"})
		synctest.Wait() // Let the handler run until it blocks.
	}
}

// deliverResponse passes a response to its engine, if the connection is still open.
func (sim *simulation) deliverResponse(resp zmtp.Message) {
	e := sim.dealers[resp.Peer]
	if e == nil {
		return
	}
	if resp.Peer == e.replyConn.identity {
		e.handleResponse(&e.replyConn, resp.Parts[1])
	} else {
		e.handleResponse(&e.heartbeatConn, resp.Parts[1])
	}
}

func (sim *simulation) dropMessages() {
	if p := sim.pickBusyConn(); p != nil {
		n := min(1+draw(sim.t, "frames", 3), len(p.frames))
		sim.t.Logf("# %d messages of %v are lost", n, p.owner.ref)
		p.drop(n)
	}
}

func (sim *simulation) duplicateMessage() {
	if p := sim.pickBusyConn(); p != nil && oneIn(sim.t, "duplicate", 3) {
		sim.t.Logf("# a message of %v is duplicated", p.owner.ref)
		p.frames = slices.Insert(p.frames, 0, p.frames[0])
	}
}

func (sim *simulation) switchReplica(e *simEngine) {
	e.connect(sim.pickReplica())
	sim.t.Logf("# %v reconnects to replica %d", e.ref, e.push.to.id)
}

func (sim *simulation) failProposal() {
	sim.pickReplica().propose(pick(sim.t, "fault", []fault{faultResponseLost, faultDelayed, faultRequestLost}))
}

func (sim *simulation) commitDelayedBatch() {
	if sim.leader != nil && len(sim.delayed) > 0 {
		i := draw(sim.t, "batch", len(sim.delayed))
		entry := sim.delayed[i]
		sim.delayed = slices.Delete(sim.delayed, i, i+1)
		sim.commit(entry)
	}
}

func (sim *simulation) togglePartition() {
	r := sim.pickReplica()
	r.partitioned = !r.partitioned && oneIn(sim.t, "partition", 3)
}

func (sim *simulation) changeLeader() {
	if r := sim.pickReplica(); sim.leader == nil || oneIn(sim.t, "elect", 3) {
		sim.elect(r)
	}
}

func (sim *simulation) loseLeader() {
	if oneIn(sim.t, "lose leader", 5) {
		sim.leader = nil
	}
}

// crashReplica may restart a random replica. Its queue and unread messages are lost, and its engines reconnect.
func (sim *simulation) crashReplica() {
	r := sim.pickReplica()
	if !oneIn(sim.t, "crash", 4) {
		return
	}
	sim.t.Logf("# replica %d crashes", r.id)
	for _, p := range sim.pushConns {
		if p.to == r {
			p.drop(len(p.frames))
			if e := p.owner; e.push == p && !e.stopped {
				e.connect(sim.replicas[(r.id+1)%len(sim.replicas)])
			}
		}
	}
	if sim.leader == r {
		sim.leader = nil
	}
	r.boot()
}

// deliverResponses delivers all responses that are ready, and expires overdue requests.
func (sim *simulation) deliverResponses() {
	for _, r := range sim.replicas {
		for _, resp := range r.responses.take() {
			sim.deliverResponse(resp)
		}
	}
	for _, e := range sim.engines {
		if !e.stopped {
			e.expireRequests()
		}
	}
}
