package relay

import (
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/replication/memberlist"
)

// fakeMembers is a cluster whose members advertise NODE:9000. It responds only at the addresses in views.
type fakeMembers struct {
	members string
	views   map[string]memberlist.View
}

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

// watch starts a relay, and returns a function that refreshes its replicas and checks them.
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

func TestMembers_AreLearnedAndRemembered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, dir := &fakeMembers{members: "a", views: map[string]memberlist.View{}}, t.TempDir()
		f.listen("a:9300", "a", 9300)
		f.listen("alias:9300", "a", 9300)
		want := f.watch(t, dir, "alias:9300")
		want("alias:9300")

		f.members = "a b c d"
		f.listen("b:9300", "b", 9300)
		f.listen("c:9000", "c", 9301)
		f.listen("c:9301", "c", 9301)
		f.views["d:9300"] = memberlist.View{ClusterID: "theirs", NodeID: "d", CoordinatorPort: 9300}
		want("alias:9300 b:9300 c:9301")
		f.listen("d:9300", "d", 9300)
		time.Sleep(locateRetry + time.Second)
		want("alias:9300 b:9300 c:9301 d:9300")

		// After a restart, the seed and b have left, and c is down.
		f.members = "c d"
		clear(f.views)
		f.listen("d:9300", "d", 9300)
		f.watch(t, dir, "alias:9300")("alias:9300 c:9301 d:9300")
		f.watch(t, dir, "other:9300")("other:9300")
	})
}

func TestMembers_AProxyIsNotBypassed(t *testing.T) {
	f := &fakeMembers{members: "a b", views: map[string]memberlist.View{}}
	f.listen("a:9300", "a", 9300)
	f.listen("b:9300", "b", 9300)
	f.views["proxy:9300"] = f.views["a:9300"]
	f.watch(t, t.TempDir(), "proxy:9300")("proxy:9300")
}

func TestMembers_AreForgottenWhenTheSeedLeadsElsewhere(t *testing.T) {
	for _, elsewhere := range []memberlist.View{
		{ClusterID: "new", NodeID: "z", LocalAddr: "name:9300"},
		{ClusterID: "ours", NodeID: "a", LocalAddr: "a:9300"},
	} {
		f, dir := &fakeMembers{members: "a b", views: map[string]memberlist.View{}}, t.TempDir()
		f.listen("name:9300", "a", 9300)
		f.listen("b:9300", "b", 9300)
		f.watch(t, dir, "name:9300")("b:9300 name:9300")
		f.views["name:9300"] = elsewhere
		f.watch(t, dir, "name:9300")("name:9300")
	}
}
