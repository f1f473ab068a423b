package publish

import (
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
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
	wantByPod := map[string][]string{
		"declared:1":  {"a", "sql"},
		"reports-b:1": {"b", "c"},
		"alias:1":     {"c"},
		"unknown:1":   {"a", "sql", "b", "c"},
	}
	pods := m.Servers["s"].Pods
	if len(pods) != len(wantByPod) {
		t.Fatalf("got %d pods, want %d", len(pods), len(wantByPod))
	}
	for _, pod := range pods {
		want := wantByPod[pod.Address]
		group := podGroup{models: names, runs: filterOf(pod)}
		var got []string
		for _, stored := range []string{"/a", adapter, "b", "c"} {
			got = append(got, group.requestModels(stored)...)
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s: got %q, want %q", pod.Address, got, want)
		}
	}
}
