package cli

import (
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
)

func TestInstances_PrintsOnlyTheEnginesWithADisk(t *testing.T) {
	engines := []httpapi.ListedInstance{
		{Instance: "none"},
		{Instance: "a", Disk: &httpapi.ListedDisk{Persistent: true, Chunks: 120, Pins: 2}},
		{Instance: "b", Disk: &httpapi.ListedDisk{Persistent: true, Recovery: pluginwire.Recovering, Chunks: 7}},
		{Instance: "c", Disk: &httpapi.ListedDisk{Persistent: true, Recovery: pluginwire.Waiting}},
		{Instance: "d", Disk: &httpapi.ListedDisk{}},
	}
	var got strings.Builder
	printDisks(&got, engines[:1])
	printDisks(&got, engines)
	want := "\nINSTANCE\tDISK SURVIVES A RESTART\tRECOVERY\tRECOVERED CHUNKS\tRECOVERED PINS\n" +
		"a\tyes\tdone\t120\t2\n" +
		"b\tyes\tin progress\t7\t0\n" +
		"c\tyes\twaits for an engine to exit\t0\t0\n" +
		"d\tno\tdone\t0\t0\n"
	if got.String() != want {
		t.Errorf("got %q, want %q", got.String(), want)
	}
}
