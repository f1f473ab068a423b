package cluster

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/registry"
)

// A cluster of one whose first run was killed between raft's first two writes begins
// its log at the next.
func TestBeginning_CutShort(t *testing.T) {
	for _, c := range []struct {
		name   string
		vote   uint64
		begins bool
	}{{"no vote", 0, true}, {"with a vote: there has been a log", 1, false}} {
		t.Run(c.name, func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				m := newMemory(t, 1)
				p := m.parts(1)
				p.dir = &memFiles{}
				if c.begins { // the mark comes before the entry
					p.dir = &memFiles{texts: map[string]string{disk.LogStoreFile: disk.Bolt}}
				}
				mustSet(t, p.store, raftTermKey, 1)
				mustSet(t, p.store, raftVoteKey, c.vote)
				n := mustStart(t, testOptions(t, ""), p)
				if c.begins {
					await(t, "ready", n.Ready)
					mustPropose(t, n, "x:1")
				} else if conf := n.configuration(); len(conf.Servers) > 0 {
					t.Errorf("began a log: %v", conf)
				}
				mustClose(t, n)
				<-time.After(time.Minute)
			})
		})
	}
}

// So does a founder that has decided.
func TestBeginning_FounderCutShort(t *testing.T) {
	virtually(t, func(t *testing.T, w *virtualCluster) {
		n1, n2, n3 := w.three()
		p := members.Attempt{Cluster: "c1"}
		for _, h := range []*virtualReplica{n1, n2, n3} {
			p.Nodes = append(p.Nodes, Identity{NodeID: h.id, PeerAddr: h.addr(), URL: h.url})
		}
		for _, h := range []*virtualReplica{n1, n2, n3} {
			if err := h.disk.files.Write(foundingFile, string(mustMarshal(p))); err != nil {
				t.Fatal(err)
			}
		}
		if err := n1.disk.files.Write(disk.ClusterIDFile, p.Cluster); err != nil {
			t.Fatal(err)
		}
		mustSet(t, n1.disk.store, raftTermKey, 1)
		for _, h := range []*virtualReplica{n1, n2, n3} {
			h.start()
		}
		w.together(n1, n2, n3)
	})
}

// A cluster that begins with a backup continues its terms. Any other replica whose log is gone behind a snapshot has
// forgotten how it has voted.
func TestBeginning_BehindASnapshot(t *testing.T) {
	for _, backup := range []bool{true, false} {
		o := testOptions(t, t.TempDir())
		begins := NewDir{Path: o.DataDir, Index: 5, Term: 7, Level: registry.Level1}
		if _, err := begins.Prepare(strings.NewReader(`{"Applied":5,"Lines":["x:1"]}`)); err != nil {
			t.Fatal(err)
		}
		if !backup {
			if err := os.Remove(filepath.Join(o.DataDir, disk.RestoredFile)); err != nil {
				t.Fatal(err)
			}
			err := openError(t, o)
			if !errors.Is(err, ErrDamaged) || !strings.Contains(err.Error(), "the vote is of term 0") {
				t.Errorf("without a vote: %v, want ErrDamaged", err)
			}
			continue
		}
		n := mustOpen(t, o)
		await(t, "ready", n.Ready)
		wantLines(t, o.FSM.(*ledger), "x:1")
		if term := n.Term(); term <= begins.Term {
			t.Errorf("leads in term %d, and the backup is of term %d", term, begins.Term)
		}
		mustClose(t, n)
	}
}

func mustSet(t *testing.T, s raft.StableStore, key []byte, v uint64) {
	t.Helper()
	if err := s.SetUint64(key, v); err != nil {
		t.Fatal(err)
	}
}
