package raftnet

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// A leader is sure of the past by the answers of a majority of the voters.
func TestNobodyElseLed(t *testing.T) {
	t0 := time.Now()
	at := func(ms int) time.Time { return t0.Add(time.Duration(ms) * time.Millisecond) }
	voters := func(ids ...string) (c raft.Configuration) {
		for _, id := range ids {
			c.Servers = append(c.Servers, raft.Server{ID: raft.ServerID(id), Suffrage: raft.Voter})
		}
		return c
	}
	three, five := voters("a", "b", "c"), voters("a", "b", "c", "d", "e")
	withReader := voters("a", "b", "c")
	withReader.Servers = append(withReader.Servers, raft.Server{ID: "r", Suffrage: raft.Nonvoter})
	type answer struct {
		node raft.ServerID
		term uint64 // 0: in a later one than the leader
		sent int    // ms
	}
	for name, c := range map[string]struct {
		members raft.Configuration
		answers []answer
		want    int // ms; -1: unknown
	}{
		"nobody has answered":            {three, nil, -1},
		"alone":                          {voters("a"), nil, 1000},
		"one of two others":              {three, []answer{{"b", 7, 900}}, 900},
		"the later of two":               {three, []answer{{"b", 7, 900}, {"c", 7, 950}}, 950},
		"the latest of each":             {three, []answer{{"b", 7, 900}, {"b", 7, 100}}, 900},
		"the process stood still":        {three, []answer{{"b", 7, 300}, {"c", 7, 310}}, 310},
		"a reader has no vote":           {withReader, []answer{{"r", 7, 900}}, -1},
		"somebody unknown":               {three, []answer{{"x", 7, 900}}, -1},
		"two of four others":             {five, []answer{{"b", 7, 900}, {"c", 7, 800}, {"d", 7, 700}}, 800},
		"one of four others":             {five, []answer{{"b", 7, 900}}, -1},
		"in an earlier term":             {three, []answer{{"b", 6, 900}}, -1},
		"in an earlier and in this term": {three, []answer{{"b", 6, 900}, {"c", 7, 910}}, 910},
		"in a later term":                {three, []answer{{"b", 0, 900}}, -1},
		"after the clock was read":       {three, []answer{{"b", 7, 1010}, {"c", 7, 1020}}, 1000},
		"not a voter itself":             {voters("b", "c", "d"), []answer{{"b", 7, 900}, {"c", 7, 800}}, 800},
	} {
		t.Run(name, func(t *testing.T) {
			var n Transport
			for _, a := range c.answers {
				n.contacts.record(a.node, at(a.sent), a.term, nil)
			}
			until, ok := n.LeadershipConfirmedAt(at(1000), 7, "a", c.members)
			if ok != (c.want >= 0) || ok && !until.Equal(at(c.want)) {
				t.Errorf("sure until %v (%v), want %d ms", until.Sub(t0), ok, c.want)
			}
		})
	}
}

func TestLastContact(t *testing.T) {
	var n Transport
	t0, away := time.Now(), errors.New("connection refused")
	at := func(ms int) time.Time { return t0.Add(time.Duration(ms) * time.Millisecond) }
	if _, _, known := n.LastContact("b"); known {
		t.Error("of a peer that nothing was sent to, something is known")
	}
	for _, step := range []struct {
		what    string
		sent    int
		err     error
		last    int
		answers bool
	}{
		{"it has never answered", 0, away, 0, false},
		{"still not", 100, away, 0, false},
		{"it answers", 200, nil, 200, true},
		{"what was sent to the one before it fails late", 150, away, 200, true},
		{"an answer comes late", 190, nil, 200, true},
		{"it is gone", 300, away, 200, false},
		{"and back", 400, nil, 400, true},
	} {
		n.contacts.record("b", at(step.sent), 7, step.err)
		if last, answers, known := n.LastContact("b"); !known || !last.Equal(at(step.last)) || answers != step.answers {
			t.Errorf("%s: last contact at %v, answers: %v", step.what, last.Sub(t0), answers)
		}
	}
	n.ResetContacts()
	if _, _, known := n.LastContact("b"); known {
		t.Error("it is not forgotten")
	}
}

func TestCommitPoint_Encoding(t *testing.T) {
	want := CommitPoint{Term: 7, Index: 1 << 40, At: time.Hour}
	r := &raft.AppendEntriesRequest{Term: 7}
	want.encodeInto(r)
	if got, ok := decodeCommitPoint(r); !ok || got != want {
		t.Errorf("%+v, %v, want %+v", got, ok, want)
	}
	for _, address := range []string{"", "n1:9400", "peer-with-17b:400"} { // as releases before send it
		*pointField(r) = []byte(address)
		if got, ok := decodeCommitPoint(r); ok {
			t.Errorf("%q is read as %+v", address, got)
		}
	}
}

func TestAwaitPeer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p Transport
		p.lifetime, p.stop = context.WithCancel(t.Context())
		record := func(id raft.ServerID, err error) { p.contacts.record(id, time.Now(), 0, err) }
		returned := func(id raft.ServerID) <-chan error {
			ch := make(chan error, 1)
			go func() { ch <- p.awaitPeer(id) }()
			synctest.Wait()
			return ch
		}
		if err := <-returned("a"); err != nil {
			t.Errorf("of a peer that nothing is known of: %v", err)
		}
		record("a", errors.New("connection refused"))
		record("a", errors.New("connection refused"))
		first, second := returned("a"), returned("a")
		select {
		case <-first:
			t.Fatal("it did not wait for a silent peer")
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
		if err := p.awaitPeer("a"); err != nil || time.Since(begin) != maxBackoff {
			t.Errorf("a peer that stays silent: %v after %v, want none after %v", err, time.Since(begin), maxBackoff)
		}
		last := returned("a")
		p.stop()
		if err := <-last; !errors.Is(err, raft.ErrTransportShutdown) {
			t.Errorf("at the end: %v", err)
		}
	})
}
