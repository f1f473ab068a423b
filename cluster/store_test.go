package cluster

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
)

var errDisk = errors.New("no space left on device")

// A store that fails or hangs ends the node, once, with the file and what to do.
func TestStore_FaultIsFatal(t *testing.T) {
	for _, c := range []struct {
		name  string
		fault func(release chan struct{}) func(call string) error
		call  string // named in the message
		text  string
	}{
		{"append fails", func(chan struct{}) func(string) error {
			return func(call string) error {
				if call == "StoreLogs" {
					return errDisk
				}
				return nil
			}
		}, "append", errDisk.Error()},
		{"append hangs", func(release chan struct{}) func(string) error {
			return func(call string) error {
				if call == "StoreLogs" {
					<-release
				}
				return nil
			}
		}, "append", "has not returned for 10s"},
		{"append panics", func(chan struct{}) func(string) error {
			return func(call string) error {
				if call == "StoreLogs" {
					panic("freelist: page 7 already freed")
				}
				return nil
			}
		}, "append", "page 7 already freed"},
	} {
		t.Run(c.name, func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				o := testOptions(t, "")
				told := make(fatals, 10)
				o.OnFatal = told.tell
				p := newMemory(t, 1).parts(1)
				n := mustStart(t, o, p)
				await(t, "ready", n.Ready)
				mustPropose(t, n, "x:1")

				release := make(chan struct{})
				p.store.(*memStore).break_(c.fault(release))
				short, cancel := context.WithTimeout(context.Background(), 15*time.Second)
				defer cancel()
				begin := time.Now()
				_, err := n.Propose(short, []byte("x:2"))
				if !errors.Is(err, ErrUnknownOutcome) {
					t.Errorf("propose: %v, want ErrUnknownOutcome", err)
				}
				if took := time.Since(begin); took > 11*time.Second {
					t.Errorf("propose was answered after %v: it waited on although OnFatal had been told", took)
				}
				fatal := <-told
				for _, want := range []string{"memory", c.call, c.text, "restart this replica"} {
					if !errors.Is(fatal, ErrStore) || !strings.Contains(fatal.Error(), want) {
						t.Errorf("OnFatal was told %q, want ErrStore with %q", fatal, want)
					}
				}
				if err := n.Ready(); !errors.Is(err, ErrStopped) || !errors.Is(err, ErrStore) {
					t.Errorf("ready: %v, want ErrStopped and ErrStore", err)
				}
				if _, err := n.Propose(short, []byte("x:3")); !errors.Is(err, ErrStore) {
					t.Errorf("propose after: %v", err)
				}
				if f, err := n.Read(short, Read{}); err != nil || f.Index == 0 {
					t.Errorf("stale read after: %+v, %v: the state in memory is sound", f, err)
				}
				// OnFatal's receiver closes the node; a hanging disk does not hold it.
				begin = time.Now()
				err = n.Close(context.Background())
				hangs := strings.Contains(c.name, "hangs")
				if hangs == (err == nil) || time.Since(begin) > 10*time.Second {
					t.Errorf("close: %v after %v", err, time.Since(begin))
				}
				close(release)
				<-time.After(time.Minute)
				if len(told) > 0 {
					t.Errorf("OnFatal was told again: %v", <-told)
				}
			})
		})
	}
}

// When the vote cannot be written, raft panics on a goroutine of its own; that must
// not be how an operator learns of it.
func TestStore_VoteCannotBeWritten(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startCluster(t, 3, nil)
		leader := c.mustLead()
		told := make(fatals, 10)
		tell := told.tell
		c.onFatal.Store(&tell)
		for i := range c.nodes {
			c.stores[i].break_(func(call string) error {
				if call == "SetUint64" {
					return errDisk
				}
				return nil
			})
		}
		c.memory.cut(leader) // the others must vote
		if fatal := <-told; !errors.Is(fatal, ErrStore) || !strings.Contains(fatal.Error(), "write term") {
			t.Errorf("OnFatal was told %v", fatal)
		}
		c.stop()
	})
}

// When a replica that has just started cannot read its log again, to apply it, OnFatal is
// told, too.
func TestStore_CannotBeReadAfterStart(t *testing.T) {
	virtually(t, func(t *testing.T, w *virtualCluster) {
		n1, n2, n3 := formThree(w)
		mustPropose(t, w.leader().node, "x:1")
		w.together(n1, n2, n3)
		for _, h := range w.all {
			h.stop()
		}
		var reads atomic.Int64
		n1.disk.store.break_(func(call string) error {
			if call == "GetLog" && reads.Add(-1) == 0 {
				return errDisk
			}
			return nil
		})
		known := n1.disk.committed.e
		n1.disk.committed.e = disk.EntryID{} // nothing is applied: only Open reads
		n1.start().stop()
		n1.disk.committed.e = known
		reads.Store(-reads.Load() + 2) // the first after Open's, which then also reads the entry that is known
		n1.start()
		if err := <-n1.fatal; !errors.Is(err, ErrStore) || !strings.Contains(err.Error(), "read on memory") {
			t.Errorf("OnFatal was told %v", err)
		}
	})
}
