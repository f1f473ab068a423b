package relay

import (
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster/memberlist"
)

// fakeMembers is a cluster whose members advertise NODE:9000. It responds only at the addresses in views.
type fakeMembers struct {
	members string                     // the node IDs, separated by spaces
	views   map[string]memberlist.View // by address
}

// listen makes a node respond at an address. coordinatorPort is the port for MP servers that the node reports.
func (f *fakeMembers) listen(address, node string, coordinatorPort int) {
	f.views[address] = memberlist.View{
		ClusterID: "ours", NodeID: node, LocalAddr: address, CoordinatorPort: coordinatorPort,
	}
}

func (f *fakeMembers) RoundTrip(req *http.Request) (*http.Response, error) {
	view, isUp := f.views[req.URL.Host]
	if !isUp {
		return refusesConnection(req)
	}
	for node := range strings.FieldsSeq(f.members) {
		view.Members = append(view.Members, memberlist.Member{NodeID: node, URL: "http://" + node + ":9000"})
	}
	text, _ := json.Marshal(view)
	return respondsWith(200, string(text))(req)
}

// watch starts a relay with a data directory and a seed. The returned function refreshes the relay's replicas, and
// compares them with a sorted list of addresses.
func (f *fakeMembers) watch(t *testing.T, dir, seed string) func(want string) {
	r, err := New(Options{Addr: "127.0.0.1:0", DataDir: dir, Replicas: []string{"https://" + seed}})
	if err != nil {
		t.Fatal(err)
	}
	r.replicas.transport = f
	w := r.newMemberWatcher()
	return func(want string) {
		t.Helper()
		err := w.refresh(t.Context())
		urls := strings.Join(slices.Sorted(slices.Values(r.CurrentReplicas())), " ")
		if got := strings.ReplaceAll(urls, "https://", ""); got != want {
			t.Errorf("got the replicas %q (%v), want %q", got, err, want)
		}
	}
}

// wantAfterStart starts a relay, and checks the replicas that it has after its first refresh.
func (f *fakeMembers) wantAfterStart(t *testing.T, dir, seed, want string) {
	t.Helper()
	wantReplicas := f.watch(t, dir, seed)
	wantReplicas(want)
}

func TestMembers_AreLearnedAndRemembered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, dir := &fakeMembers{members: "a", views: map[string]memberlist.View{}}, t.TempDir()
		// The seed is another name of replica a, which is not listed a second time.
		f.listen("a:9300", "a", 9300)
		f.listen("alias:9300", "a", 9300)
		wantReplicas := f.watch(t, dir, "alias:9300")
		wantReplicas("alias:9300")

		// Replica b has the same port as the seed, and c has a different one. At first, a replica of another cluster
		// responds at the address of d.
		f.members = "a b c d"
		f.listen("b:9300", "b", 9300)
		f.listen("c:9000", "c", 9301)
		f.listen("c:9301", "c", 9301)
		f.views["d:9300"] = memberlist.View{ClusterID: "theirs", NodeID: "d", CoordinatorPort: 9300}
		wantReplicas("alias:9300 b:9300 c:9301")
		f.listen("d:9300", "d", 9300)
		time.Sleep(locateRetry + time.Second)
		wantReplicas("alias:9300 b:9300 c:9301 d:9300")

		// After a restart, the seed and b have left, and c is down.
		f.members = "c d"
		clear(f.views)
		f.listen("d:9300", "d", 9300)
		f.wantAfterStart(t, dir, "alias:9300", "alias:9300 c:9301 d:9300")

		// With another seed, the saved replicas do not apply.
		f.wantAfterStart(t, dir, "other:9300", "other:9300")
	})
}

func TestMembers_AProxyIsNotBypassed(t *testing.T) {
	f := &fakeMembers{members: "a b", views: map[string]memberlist.View{}}
	f.listen("a:9300", "a", 9300)
	f.listen("b:9300", "b", 9300)
	f.views["proxy:9300"] = f.views["a:9300"]
	f.wantAfterStart(t, t.TempDir(), "proxy:9300", "proxy:9300")
}

func TestMembers_AreForgottenWhenTheSeedLeadsElsewhere(t *testing.T) {
	for _, elsewhere := range []memberlist.View{
		{ClusterID: "new", NodeID: "z", LocalAddr: "name:9300"}, // a new cluster
		{ClusterID: "ours", NodeID: "a", LocalAddr: "a:9300"},   // a proxy
	} {
		f, dir := &fakeMembers{members: "a b", views: map[string]memberlist.View{}}, t.TempDir()
		f.listen("name:9300", "a", 9300)
		f.listen("b:9300", "b", 9300)
		f.wantAfterStart(t, dir, "name:9300", "b:9300 name:9300")
		f.views["name:9300"] = elsewhere
		f.wantAfterStart(t, dir, "name:9300", "name:9300")
	}
}
