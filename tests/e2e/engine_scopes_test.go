package e2e

import (
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
)

// TestScopes_MixedFleet runs the commands for a tenant's prompt with an adapter through a follower. The same tokens are
// also cached without a scope, and must stay untouched.
func TestScopes_MixedFleet(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	leader, followers := c.Roles()
	var peers simworker.Peers
	start := func(instance string, plugin int64) *simworker.Worker {
		return engine(t, leader, simworker.Options{Instance: instance, Plugin: plugin, Peers: &peers})
	}
	a, b := start("a", pluginwire.Current), start("b", pluginwire.Current)
	older := start("older", pluginwire.ReleasesPins)

	plain, masked := tokenSequence(0, 768), tokenSequence(0, 512)
	promptscope.Of("alice", map[string]string{"app": "chat", "lora": promptscope.AdapterTag("sql", "/sql")}).
		Apply(masked)
	a.Store(plain)
	a.Store(masked)
	older.Store(plain[:256])
	addr := followers[0].URL("")
	scoped := func(args ...string) []string {
		return append(args, "--tokens", "0..767", "--tenant", "alice", "--tag", "app=chat", "--lora", "sql=/sql")
	}
	awaitCLI(t, addr, 0, []string{" 768\n", " 256\n"}, "lookup", "--tokens", "0..767")
	awaitCLI(t, addr, 0, []string{" 512\n", " 256\n"}, scoped("lookup")...)
	awaitCLI(t, leader.URL(""), 0, []string{" 512\n", " 256\n"}, scoped("lookup")...)
	wantCLI(t, addr, 0, []string{"first 512 of 768", "scope_ignored"}, scoped("diagnose")...)
	wantCLI(t, addr, 1, []string{"pinned 0"}, "pin", "a", "--tokens", "0..767", "--tenant", "bob")

	wantCLI(t, addr, 0, []string{"pinned 256"}, scoped("pin", "older")...)
	wantCLI(t, addr, 0, []string{"pinned 512"}, scoped("pin", "a", "--event-id", "p")...)
	wantCLI(t, addr, 0, []string{"pinned 512", "not run again"}, scoped("pin", "a", "--event-id", "p")...)
	wantCLI(t, addr, 1, []string{"409 conflict"}, "pin", "a", "--tokens", "0..767", "--event-id", "p")
	wantCLI(t, addr, 1, []string{"not pinned"}, "unpin", "a", "--tokens", "0..767")
	wantCLI(t, addr, 0, []string{"unpinned 512"}, scoped("unpin", "a")...)

	wantCLI(t, addr, 0, []string{"compressed 512"}, scoped("compress", "a")...)
	awaitCLI(t, addr, 0, []string{"compressed_prompts"}, scoped("diagnose")...)
	if _, out, _ := runCLI(t, addr, "diagnose", "--tokens", "0..767"); strings.Contains(out, "compressed_prompts") {
		t.Errorf("the prompt without a scope counts as compressed:\n%s", out)
	}
	wantCLI(t, addr, 1, []string{"409 compressed"}, scoped("move", "a", "b")...)
	wantCLI(t, addr, 0, []string{"decompressed 512"}, scoped("decompress", "a")...)

	for _, pair := range [][2]string{{"a", "older"}, {"older", "b"}} {
		wantPluginRequired(t, c.mustPost(followers[0], http.StatusConflict, "/move", jsonMap{
			"old_position": []string{pair[0], "local_cpu"}, "new_position": []string{pair[1], "local_cpu"},
			"tokens": plain, "cache_salt": "alice",
		}))
	}
	wantCLI(t, addr, 0, []string{"moved 512"}, scoped("move", "a", "b")...)
	for w, tokens := range map[*simworker.Worker][]int64{a: plain, b: masked} {
		want := slices.Sorted(slices.Values(w.Chunks(tokens)))
		if got := w.Holds(simworker.LocalCPU); !slices.Equal(got, want) {
			t.Errorf("%s holds %v after the move, want %v", w.Instance(), got, want)
		}
	}
}
