package publish

import (
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

func TestPodGroup_PublishesOnlyTheModelsThatItsPodsRun(t *testing.T) {
	m, err := podmap.Parse([]byte(`models: {/a: a}
servers: {s: {pods: [{address: declared:1, model: a}, reports-b:1, alias:1, unknown:1]}}`))
	if err != nil {
		t.Fatal(err)
	}
	adapter := routers.JoinLoRATag("/a", "5b0c")
	names := m.Servers["s"].Models
	names[adapter] = "sql"
	reported := map[string]string{"reports-b:1": "b", "alias:1": "another name for c"}
	filterOf := modelFilters(m, func(pod string) string { return reported[pod] })
	for i, want := range [][]string{{"a", "sql"}, {"b", "c"}, {"c"}, {"a", "sql", "b", "c"}} {
		pod := m.Servers["s"].Pods[i]
		group := podGroup{models: names, runs: filterOf(pod)}
		var got []string
		for _, stored := range []string{"/a", adapter, "b", "c"} {
			if name := group.requestModel(stored); name != "" {
				got = append(got, name)
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s: got %q, want %q", pod.Address, got, want)
		}
	}
}
