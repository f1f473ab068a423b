package diagnose

import (
	"slices"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

// ReportMissingPlugins reports the engines that have a worker without the engine plugin. A worker announces the plugin
// when it registers and in its heartbeats, so nothing is known of one that has done neither.
func ReportMissingPlugins(reg *registry.Registry, engines []registry.InstanceInfo, add func(problem.Finding)) {
	if reg.Level() < registry.Level9 { // The announcements are not recorded.
		return
	}
	for _, engine := range engines {
		var without []int64
		others := false
		for _, w := range engine.Workers {
			others = others || w.Plugin
			if !w.Plugin && !w.Unregistered && !w.Unverified {
				without = append(without, w.Worker)
			}
		}
		if len(without) == 0 {
			continue
		}
		where := ""
		if others {
			where = " on " + formatRanks(without)
		}
		add(problem.PluginMissing.Newf("the engine plugin is not active%s, so vLLM can give wrong answers", where).
			Of(problem.Engine, engine.Instance))
	}
}

// formatRanks returns a text such as "rank 1" or "ranks 2, 3".
func formatRanks(ranks []int64) string {
	var numbers []string
	for _, rank := range slices.Sorted(slices.Values(ranks)) {
		numbers = append(numbers, strconv.FormatInt(rank, 10))
	}
	if len(numbers) == 1 {
		return "rank " + numbers[0]
	}
	return "ranks " + strings.Join(numbers, ", ")
}
