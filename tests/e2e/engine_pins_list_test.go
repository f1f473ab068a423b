package e2e

import (
	"encoding/json"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
)

func TestPins_AreListedAndReleasedWithoutTokens(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	leader, followers := c.Roles()
	addr := followers[0].URL("")
	const capacity = 8
	var ranks []*simworker.Worker
	for rank := range int64(2) {
		ranks = append(ranks, engine(t, leader,
			simworker.Options{Instance: "a", Rank: rank, Capacity: capacity, Plugin: pluginwire.Current}))
	}
	c.Converge()
	wantCLI(t, addr, 0, []string{"no pins"}, "pins")

	for _, w := range ranks {
		w.Store(tokenSequence(0, 512))
		w.StoreKeys(simworker.LocalDisk, w.Chunks(prompt(0)))
	}
	ranks[1].Store(prompt(5000))
	wantCLI(t, addr, 0, nil, "pin", "a", "--tokens", "0..511", "--ttl", "1h", "--event-id", "hour")
	wantCLI(t, addr, 0, nil, "pin", "a/local_disk", "--tokens", "0..255", "--event-id", "disk")
	runCLI(t, addr, "pin", "a", "--tokens", "5000..5255", "--event-id", "one-rank") // The ranks disagree.

	var list httpapi.Pins
	if err := json.Unmarshal([]byte(text(t, followers[0], "/pins?instance_id=a")), &list); err != nil {
		t.Fatal(err)
	}
	if len(list.Pins) != 3 || list.Pins[0].ExpiresIn == nil || *list.Pins[0].ExpiresIn < 3000 {
		t.Fatalf("got %+v, want three pins, of which the first expires in an hour", list)
	}
	older := engine(t, leader, simworker.Options{Instance: "older", Plugin: pluginwire.OldestSupported - 1})
	c.Converge()
	_, out, _ := runCLI(t, addr, "pins", "a")
	want := strings.ReplaceAll("CREATED EXPIRES OPERATION a LocalCPUBackend 0,1 512 TIME TIME hour "+
		"a LocalDiskBackend 0,1 256 TIME never disk a LocalCPUBackend 1 256 TIME never one-rank", "TIME", `20\S+ \S+`)
	if !regexp.MustCompile(want).MatchString(strings.Join(strings.Fields(out), " ")) {
		t.Errorf("kvctrld pins a does not match %q:\n%s", want, out)
	}
	wantCLI(t, addr, 0, []string{"one-rank", `"older", are not listed`}, "pins")
	wantCLI(t, addr, 0, []string{`"event_id":"hour"`, `"unlisted_engines":1`}, "pins", "--json")
	wantCLI(t, addr, 0, []string{"2 more", "--offset 1"}, "pins", "a", "--limit", "1")

	wantCLI(t, addr, 1, []string{"409 plugin_required"}, "pins", "older")
	wantCLI(t, addr, 1, []string{"409 plugin_required"}, "unpin", "older", "--all")
	wantCLI(t, addr, 2, []string{"--all"}, "unpin", "a", "--all", "--tenant", "t")
	c.mustPost(followers[0], http.StatusNotFound, "/pin",
		jsonMap{"instance_id": "a", "location": simworker.LocalCPU + ";unpin-all", "tokens": prompt(0)})
	if got := older.Received(); len(got) > 0 {
		t.Errorf("refused commands were sent: %v", got)
	}

	wantCLI(t, addr, 0, []string{"unpinned 1024"}, "unpin", "a", "--all", "--event-id", "all")
	wantCLI(t, addr, 0, []string{"no pins"}, "pins", "a")
	wantCLI(t, addr, 0, []string{"has no pins"}, "unpin", "a/local_disk", "--all")
	if turnOver(ranks[0], capacity, prompt(0)) {
		t.Error("an unpinned prompt was not evicted")
	}
	wantCLI(t, addr, 0, []string{"pin (TTL 1h0m0s)", "unpin (all)"}, "events")
	wantCLI(t, addr, 0, []string{`"ttl_seconds":0`}, "events", "disk", "--json")
}

func TestOperations_RecordWhetherAMoveWasACopy(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 1, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	addr, peers := c.Leader().URL(""), &simworker.Peers{}
	engine(t, c.Leader(), simworker.Options{Instance: "a", Peers: peers}).Store(prompt(0))
	engine(t, c.Leader(), simworker.Options{Instance: "b", Peers: peers})
	newClient(t, c.Leader()).found(t, prompt(0), "a")

	wantCLI(t, addr, 0, nil, "move", "a", "b", "--tokens", "0..255", "--copy", "--event-id", "copy")
	wantCLI(t, addr, 0, nil, "move", "a", "b", "--tokens", "0..255", "--event-id", "move")
	wantCLI(t, addr, 0, []string{"copy: move (copy) on"}, "events", "copy")
	wantCLI(t, addr, 0, []string{`"copy":false`}, "events", "move", "--json")
}
