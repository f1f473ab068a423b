package raftnet

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// TestLeadershipConfirmedAt tests that leadership is confirmed up to the latest time at which requests were sent that a
// majority of the voters acknowledged in the leader's term. Here, node a leads term 7, and the time is 1000 ms.
func TestLeadershipConfirmedAt(t *testing.T) {
	t0 := time.Now()
	at := func(ms int) time.Time { return t0.Add(time.Duration(ms) * time.Millisecond) }
	voters := func(ids ...string) (c raft.Configuration) {
		for _, id := range ids {
			c.Servers = append(c.Servers, raft.Server{ID: raft.ServerID(id), Suffrage: raft.Voter})
		}
		return c
	}
	three, five := voters("a", "b", "c"), voters("a", "b", "c", "d", "e")
	withNonVoter := voters("a", "b", "c")
	withNonVoter.Servers = append(withNonVoter.Servers, raft.Server{ID: "r", Suffrage: raft.Nonvoter})
	const unconfirmed = -1
	type ack struct {
		node raft.ServerID
		term uint64 // 0 if the peer responded with a higher term
		sent int    // when the request was sent, in ms
	}
	for name, tt := range map[string]struct {
		members raft.Configuration
		acks    []ack
		want    int // in ms, or unconfirmed
	}{
		// Each ack lists the peer, its term, and the time at which the request was sent.
		"no responses":                   {three, nil, unconfirmed},
		"sole voter":                     {voters("a"), nil, 1000},
		"one of two others":              {three, []ack{{"b", 7, 900}}, 900},
		"the later of two":               {three, []ack{{"b", 7, 900}, {"c", 7, 950}}, 950},
		"reordered responses":            {three, []ack{{"b", 7, 900}, {"b", 7, 100}}, 900},
		"only old responses":             {three, []ack{{"b", 7, 300}, {"c", 7, 310}}, 310},
		"non-voter":                      {withNonVoter, []ack{{"r", 7, 900}}, unconfirmed},
		"non-member":                     {three, []ack{{"x", 7, 900}}, unconfirmed},
		"two of four others":             {five, []ack{{"b", 7, 900}, {"c", 7, 800}, {"d", 7, 700}}, 800},
		"one of four others":             {five, []ack{{"b", 7, 900}}, unconfirmed},
		"one of three others":            {voters("a", "b", "c", "d"), []ack{{"b", 7, 900}}, unconfirmed},
		"the only other":                 {voters("a", "b"), []ack{{"b", 7, 900}}, 900},
		"in an earlier term":             {three, []ack{{"b", 6, 900}}, unconfirmed},
		"in an earlier and in this term": {three, []ack{{"b", 6, 900}, {"c", 7, 910}}, 910},
		"in a later term":                {three, []ack{{"b", 0, 900}}, unconfirmed},
		"capped at the current time":     {three, []ack{{"b", 7, 1010}, {"c", 7, 1020}}, 1000},
		"leader is not a voter":          {voters("b", "c", "d"), []ack{{"b", 7, 900}, {"c", 7, 800}}, 800},
	} {
		t.Run(name, func(t *testing.T) {
			var transport Transport
			for _, a := range tt.acks {
				transport.contacts.record(a.node, at(a.sent), a.term, nil)
			}
			until, ok := transport.LeadershipConfirmedAt(at(1000), 7, "a", tt.members)
			hasWrongTime := ok && !until.Equal(at(tt.want))
			if ok != (tt.want != unconfirmed) || hasWrongTime {
				t.Errorf("got %v (confirmed: %t), want %d ms", until.Sub(t0), ok, tt.want)
			}
		})
	}
}

// TestLastContact tests that a peer's reachability follows the most recently sent request, even if results arrive out
// of order.
func TestLastContact(t *testing.T) {
	var transport Transport
	t0, refused := time.Now(), errors.New("connection refused")
	at := func(ms int) time.Time { return t0.Add(time.Duration(ms) * time.Millisecond) }
	if _, _, known := transport.LastContact("b"); known {
		t.Error("before any request: got a contact, want none")
	}
	for _, step := range []struct {
		what          string
		sent          int // in ms
		err           error
		wantLast      int
		wantReachable bool
	}{
		{what: "first failure", sent: 0, err: refused, wantLast: 0},
		{what: "second failure", sent: 100, err: refused, wantLast: 0},
		{what: "success", sent: 200, wantLast: 200, wantReachable: true},
		{what: "late failure of an older request", sent: 150, err: refused, wantLast: 200, wantReachable: true},
		{what: "late success of an older request", sent: 190, wantLast: 200, wantReachable: true},
		{what: "new failure", sent: 300, err: refused, wantLast: 200},
		{what: "new success", sent: 400, wantLast: 400, wantReachable: true},
	} {
		transport.contacts.record("b", at(step.sent), 7, step.err)
		last, reachable, known := transport.LastContact("b")
		if !known || !last.Equal(at(step.wantLast)) || reachable != step.wantReachable {
			t.Errorf("%s: got last contact %v and reachable %t, want %dms and %t",
				step.what, last.Sub(t0), reachable, step.wantLast, step.wantReachable)
		}
	}
	transport.ResetContacts()
	if _, _, known := transport.LastContact("b"); known {
		t.Error("after ResetContacts: got a contact, want none")
	}
}

// TestCommitPoint_Encoding tests that a commit point survives a round trip through an AppendEntries request, and that
// the leader address that older releases send in the same field is not mistaken for one.
func TestCommitPoint_Encoding(t *testing.T) {
	want := CommitPoint{Term: 7, Index: 1 << 40, At: time.Hour}
	r := &raft.AppendEntriesRequest{Term: 7}
	want.encodeInto(r)
	if got, ok := decodeCommitPoint(r); !ok || got != want {
		t.Errorf("got %+v, %v, want %+v", got, ok, want)
	}
	for _, address := range []string{"", "n1:9400", "peer-with-17b:400"} {
		*pointField(r) = []byte(address)
		if got, ok := decodeCommitPoint(r); ok {
			t.Errorf("address %q: got %+v, want no commit point", address, got)
		}
	}
}

// TestAwaitPeer tests that replication to an unreachable peer waits until the peer responds, maxBackoff passes, or the
// transport stops.
func TestAwaitPeer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		transport := Transport{node: noNode{}}
		transport.lifetime, transport.stop = context.WithCancel(t.Context())
		record := func(id raft.ServerID, err error) { transport.contacts.record(id, time.Now(), 0, err) }
		startWaiting := func(id raft.ServerID) <-chan error {
			ch := make(chan error, 1)
			go func() { ch <- transport.awaitPeer(id) }()
			synctest.Wait()
			return ch
		}
		if err := <-startWaiting("a"); err != nil {
			t.Errorf("unknown peer: got %v, want nil", err)
		}
		record("a", errors.New("connection refused"))
		record("a", errors.New("connection refused"))
		first, second := startWaiting("a"), startWaiting("a")
		select {
		case <-first:
			t.Fatal("unreachable peer: got an immediate return, want a wait")
		default:
		}
		record("b", nil)
		record("a", nil)
		for _, ch := range []<-chan error{first, second} {
			if err := <-ch; err != nil {
				t.Error(err)
			}
		}

		record("a", errors.New("connection refused"))
		begin := time.Now()
		if err := transport.awaitPeer("a"); err != nil || time.Since(begin) != maxBackoff {
			t.Errorf("peer that stays unreachable: got %v after %v, want nil after %v",
				err, time.Since(begin), maxBackoff)
		}
		last := startWaiting("a")
		transport.stop()
		if err := <-last; !errors.Is(err, raft.ErrTransportShutdown) {
			t.Errorf("after the stop: got %v, want ErrTransportShutdown", err)
		}
	})
}

// removingNode removes all members at a given time.
type removingNode struct {
	noNode
	at time.Time
}

func (n removingNode) HasMember(raft.ServerID) bool { return time.Now().Before(n.at) }

func TestAwaitPeer_EndsSoonAfterThePeersRemoval(t *testing.T) {
	for _, removedAfter := range []time.Duration{0, 2500 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			removal := time.Now().Add(removedAfter)
			transport := Transport{lifetime: t.Context(), node: removingNode{at: removal}}
			transport.contacts.record("b", time.Now(), 0, errors.New("connection refused"))
			err := transport.awaitPeer("b")
			if late := time.Since(removal); err != nil || late < 0 || late > removalCheckInterval {
				t.Errorf("got error %v at %v after the removal, want none within %v", err, late, removalCheckInterval)
			}
		})
	}
}
