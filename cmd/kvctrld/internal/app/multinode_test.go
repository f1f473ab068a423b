package app

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// The directory must know the multi-node engines before anything is served, even if no KV events are published.
func TestAddRouters_DeclaresMultiNodeEnginesOfThePodMap(t *testing.T) {
	p := process{log: hclog.NewNullLogger(), node: cluster.New(), directory: &directory.Directory{}}
	p.Routers.Map = filepath.Join(t.TempDir(), "map.yml")
	const podMap = "servers: {a: {pods: [h:1]}, b: {pods: [h:1]}, c: {pods: [h:2]}}"
	if err := os.WriteFile(p.Routers.Map, []byte(podMap), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := p.addRouters(); err != nil {
		t.Fatal(err)
	}
	for id, want := range map[string]bool{"a": true, "b": true, "c": false} {
		if got := p.directory.MultiNode(id); got != want {
			t.Errorf("MultiNode(%q): got %t, want %t", id, got, want)
		}
	}
}
