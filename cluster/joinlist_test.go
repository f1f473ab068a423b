package cluster

import (
	"bytes"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
)

// Replicas are all stopped and come back with their data at new addresses, as pods do that
// are all recreated: they find each other by --join. So do those that stay among those that
// move, and those that have changed places.
func TestSim_AllAddressesNew(t *testing.T) {
	movesMember(t)
	for _, tt := range []struct {
		what  string
		hosts [3]string
	}{
		{"all new", [3]string{"a", "b", "c"}},
		{"two of three new", [3]string{"n1", "b", "c"}},
		{"two have changed places", [3]string{"n2", "n1", "n3"}},
		{"each has another's", [3]string{"n2", "n3", "n1"}},
		{"one has another's, and that one is new", [3]string{"n2", "b", "n3"}},
	} {
		t.Run(tt.what, func(t *testing.T) {
			virtually(t, func(t *testing.T, w *virtualCluster) {
				n1, n2, n3 := formThree(w)
				all := []*virtualReplica{n1, n2, n3}
				id := n1.node.Identity().ClusterID
				mustPropose(t, w.leader().node, "x:before")
				for range 2 { // and again, to where they were
					for _, h := range all {
						h.stop()
					}
					var urls []string
					for i, h := range all {
						h.host, tt.hosts[i] = tt.hosts[i], h.host
						h.url = urlOf(h.host)
						urls = append(urls, h.url)
					}
					for _, h := range all {
						h.join = urls
						h.start()
					}
					begin := time.Now()
					w.together(all...)
					t.Logf("one cluster after %v", time.Since(begin))
					for _, h := range all {
						if now := h.node.Identity().ClusterID; now != id {
							t.Errorf("%s is in cluster %q, it was in %q", h.id, now, id)
						}
						if !h.state.has("x:before") {
							t.Errorf("%s has lost an entry", h.id)
						}
					}
				}
			})
		})
	}
}

// A member that was found at a new address returns to its old one. Those that found it
// follow it back, whoever led in the meantime.
func TestSim_MemberReturnsToItsAddress(t *testing.T) {
	movesMember(t)
	for _, leads := range []string{"n1", "n3"} {
		t.Run(leads+" leads", func(t *testing.T) {
			virtually(t, func(t *testing.T, w *virtualCluster) {
				n1, n2, n3 := formThree(w)
				move := func(host string) {
					n2.stop()
					n2.host, n2.url = host, urlOf(host)
					n2.start()
				}
				lead := func(id string) {
					t.Helper()
					if err := w.leader().node.Transfer(t.Context(), id); err != nil {
						t.Fatal(err)
					}
					await(t, id+" leads", isTrue("it does not", func() bool { return w.leader().id == id }))
				}
				n1.stop()
				n1.join = append(n1.join, urlOf("b"))
				n1.start()
				w.together(n1, n2, n3)
				n3.stop()
				n2.stop()
				wait(2 * formTick) // n1 has no leader
				move("b")
				w.leader(n1, n2)
				n3.start()
				w.together(n1, n2, n3)
				lead(leads)
				wait(2 * formTick)
				move("n2")
				w.together(n1, n2, n3)
				lead("n1")
				mustPropose(t, n1.node, "x:back")
				await(t, "entry", isTrue("n2 has not got it", func() bool { return n2.state.has("x:back") }))
			})
		})
	}
}

// Three replicas are started before their settings: each is a cluster of its own. With the
// settings, each says that they are ignored, and names the others that it shares nothing
// with.
func TestJoinList_ThreeClustersInsteadOfOne(t *testing.T) {
	virtually(t, func(t *testing.T, w *virtualCluster) {
		var all []*virtualReplica
		for _, id := range []string{"n1", "n2", "n3"} {
			all = append(all, w.virtualReplica(id, 1).start())
		}
		for _, h := range all {
			w.together(h)
		}
		logs := map[string]*syncedLog{}
		for _, h := range all {
			h.stop()
			h.join, h.expect = []string{urlOf("n1"), urlOf("n2"), urlOf("n3")}, 3
			log := &syncedLog{}
			logs[h.id] = log
			h.tweak = func(o *Options) { o.Logger = hclog.New(&hclog.LoggerOptions{Output: log}) }
			h.start()
		}
		wait(joinListEvery + 2*formTick)
		for _, h := range all {
			if err := h.node.Ready(); err != nil {
				t.Errorf("%s is not ready: %v", h.id, err)
			}
			var foreign []string
			for _, m := range h.node.Status().Foreign {
				foreign = append(foreign, m.NodeID)
			}
			text := logs[h.id].text()
			for _, o := range without(all, h) {
				if !strings.Contains(fmt.Sprint(foreign), o.id) || !strings.Contains(text, "other_node="+o.id) {
					t.Errorf("%s names %v as members of other clusters, want %s among them\n%s", h.id,
						foreign, o.id, text)
				}
			}
			for _, want := range []string{"--join and --bootstrap-expect are ignored", "move its --data-dir away"} {
				if !strings.Contains(text, want) {
					t.Errorf("%s does not say %q:\n%s", h.id, want, text)
				}
			}
		}

		// What the text says helps.
		for _, h := range all[1:] {
			h.stop()
			h.wipe()
			h.start()
		}
		w.together(all...)
		wait(joinListEvery + 2*formTick)
		if got := all[0].node.Status().Foreign; len(got) > 0 {
			t.Errorf("%v are still said to be in another cluster", got)
		}
	})
}

// Members of one cluster are started again with the settings that formed it: nothing is
// wrong, and nothing is said.
func TestJoinList_QuietInOrder(t *testing.T) {
	virtually(t, func(t *testing.T, w *virtualCluster) {
		n1, n2, n3 := formThree(w)
		log := &syncedLog{}
		n1.stop()
		n1.tweak = func(o *Options) { o.Logger = hclog.New(&hclog.LoggerOptions{Output: log}) }
		n1.start()
		w.together(n1, n2, n3)
		wait(2 * time.Minute)
		if text := log.text(); strings.Contains(text, "--join") {
			t.Errorf("it complains:\n%s", text)
		}
	})
}

// syncedLog collects a log.
type syncedLog struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (l *syncedLog) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.Write(b)
}

func (l *syncedLog) text() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.String()
}
