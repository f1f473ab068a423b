package e2e

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"
)

// Status is the response to GET /admin/status.
type Status struct {
	NodeID            string         `json:"node_id"`
	Role              string         `json:"role"`
	Term              uint64         `json:"term"`
	Leader            StatusLeader   `json:"leader"`
	CommitIndex       uint64         `json:"commit_index"`
	AppliedIndex      uint64         `json:"applied_index"`
	LastSnapshotIndex uint64         `json:"last_snapshot_index"`
	LogBytes          int64          `json:"log_bytes"`
	FormatLevel       int            `json:"format_level"`
	Nodes             []StatusMember `json:"nodes"`
	Workers           int            `json:"workers"`
	Keys              int64          `json:"keys"`
}

// StatusLeader is the leader; empty if none is known.
type StatusLeader struct {
	NodeID string `json:"node_id"`
	URL    string `json:"url"`
}

// StatusMember is a replica as seen by the responding one.
type StatusMember struct {
	NodeID       string  `json:"node_id"`
	PeerAddr     string  `json:"peer_addr"`
	URL          string  `json:"url"`
	Voter        bool    `json:"voter"`
	Reachable    *bool   `json:"reachable"`
	AppliedIndex *uint64 `json:"applied_index"`
	Version      string  `json:"version"`
	FormatLevel  int     `json:"format_level"`
}

// Status requests a replica's status.
func (c *Cluster) Status(r *Replica) (s Status, err error) {
	return s, c.get(r, "/admin/status", &s)
}

// term returns the term that a replica is in, or 0 if it does not respond.
func (c *Cluster) term(r *Replica) uint64 {
	s, err := c.Status(r)
	if err != nil {
		return 0
	}
	return s.Term
}

// AwaitMembers waits until the leader lists n replicas that all vote and have reported
// their REST address.
func (c *Cluster) AwaitMembers(n int) {
	c.t.Helper()
	Eventually(c.t, formTimeout, fmt.Sprintf("%d voters", n), func() error {
		s, err := c.Status(c.Leader())
		if err != nil {
			return err
		}
		voters := 0
		for _, m := range s.Nodes {
			if m.Voter && m.URL != "" {
				voters++
			}
		}
		if voters != n || len(s.Nodes) != n {
			return fmt.Errorf("%d members, %d voters: %+v", len(s.Nodes), voters, s.Nodes)
		}
		return nil
	})
}

// get decodes the body of a 200 response into v.
func (c *Cluster) get(r *Replica, path string, v any) error {
	resp, err := c.client.Get(r.URL(path))
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	respBody, err := io.ReadAll(resp.Body)
	if err != nil {
		return err
	}
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("GET %s: status %d: %s", r.URL(path), resp.StatusCode, respBody)
	}
	return json.Unmarshal(respBody, v)
}

// Post sends v as JSON to a replica and returns the response.
func (c *Cluster) Post(r *Replica, path string, v any) (status int, respBody []byte, err error) {
	body, err := json.Marshal(v)
	if err != nil {
		return 0, nil, err
	}
	resp, err := c.client.Post(r.URL(path), "application/json", bytes.NewReader(body))
	if err != nil {
		return 0, nil, err
	}
	defer resp.Body.Close()
	respBody, err = io.ReadAll(resp.Body)
	return resp.StatusCode, respBody, err
}

// mustPost posts v and fails the test unless the response has the status want.
func (c *Cluster) mustPost(r *Replica, want int, path string, v any) (respBody []byte) {
	c.t.Helper()
	status, respBody, err := c.Post(r, path, v)
	if err != nil || status != want {
		c.t.Fatalf("POST %s %v: got %d %s (%v), want %d", r.URL(path), v, status, respBody, err, want)
	}
	return respBody
}

// Digest is the digest of a replica's state at an index.
type Digest struct {
	Index  uint64 `json:"index"`
	Digest string `json:"digest"`
}

// Digest requests a replica's digest once it has applied minIndex. The test fails if two
// replicas, or one replica twice, ever report different digests for the same index.
//
// It is safe for concurrent use.
func (c *Cluster) Digest(r *Replica, minIndex uint64) (d Digest, err error) {
	if err := c.get(r, fmt.Sprintf("/admin/digest?min_index=%d&timeout=5s", minIndex), &d); err != nil {
		return d, err
	}
	if d.Index < minIndex || d.Index == 0 || len(d.Digest) != 32 {
		return d, fmt.Errorf("GET /admin/digest?min_index=%d returned index %d and digest %q", minIndex, d.Index,
			d.Digest)
	}
	if err := c.digests.record(r.URL(""), d); err != nil {
		c.t.Error(err)
	}
	return d, nil
}

// Converge waits until all live replicas report the digest of the same index, and returns
// it. Anything that keeps changing the state must be stopped first.
func (c *Cluster) Converge() Digest {
	c.t.Helper()
	var last Digest
	Eventually(c.t, digestTimeout, "the same digest on all replicas", func() error {
		live := c.Live()
		if len(live) == 0 {
			return errors.New("no replica is live")
		}
		for i, r := range live {
			d, err := c.Digest(r, last.Index)
			if err != nil {
				return err
			}
			before := last
			last = d
			if i > 0 && d.Index != before.Index {
				return fmt.Errorf("%s is at index %d, another at %d", r.URL(""), d.Index, before.Index)
			}
			if i > 0 && d.Digest != before.Digest {
				c.t.Fatalf("at index %d %s has digest %s, another %s", d.Index, r.URL(""), d.Digest, before.Digest)
			}
		}
		return nil
	})
	return last
}

// digestLog keeps every reported digest. The zero value is empty.
type digestLog struct {
	mu       sync.Mutex
	byIndex  map[uint64]reportedDigest
	compared int // responses with an index that another replica had also reported
}

type reportedDigest struct{ digest, by string }

func (b *digestLog) record(by string, d Digest) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.byIndex == nil {
		b.byIndex = map[uint64]reportedDigest{}
	}
	previous, known := b.byIndex[d.Index]
	if known && previous.digest != d.Digest {
		return fmt.Errorf("at index %d %s has digest %s, %s had %s", d.Index, by, d.Digest, previous.by,
			previous.digest)
	}
	if known && previous.by != by {
		b.compared++
	}
	b.byIndex[d.Index] = reportedDigest{d.Digest, by}
	return nil
}

// Compared returns how often a replica reported a digest for an index that another had also
// reported.
func (c *Cluster) Compared() int {
	c.digests.mu.Lock()
	defer c.digests.mu.Unlock()
	return c.digests.compared
}
