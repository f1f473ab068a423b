package publish

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// modelFilter selects the models whose chunks are published for a pod. The zero value selects all.
type modelFilter struct {
	only   string   // the pod's model, if the pod map names it
	others []string // otherwise the sorted models of other pods, if the pod's engine reports a different one
}

// modelFilters returns a function that gives the filter of each pod in m. An engine's name for its model need not be
// LMCache's, so a name that only the engine reports excludes just the models that other pods are known to run.
func modelFilters(m *podmap.Map, modelOf func(pod string) string) func(podmap.Pod) modelFilter {
	reported := map[string]string{} // by pod address
	var all []string
	for _, server := range m.Servers {
		for _, pod := range server.Pods {
			if model := cmp.Or(pod.Model, modelOf(pod.Address)); model != "" {
				reported[pod.Address] = model
				all = append(all, model)
			}
		}
	}
	slices.Sort(all)
	all = slices.Compact(all)
	return func(pod podmap.Pod) modelFilter {
		own := reported[pod.Address]
		if pod.Model != "" || own == "" {
			return modelFilter{only: pod.Model}
		}
		return modelFilter{others: slices.DeleteFunc(slices.Clone(all), func(name string) bool { return name == own })}
	}
}

// accepts reports whether the pod may run the base model with a stored name and the given names in requests.
func (f *modelFilter) accepts(storedName string, requestNames []string) bool {
	if f.only != "" {
		return f.only == storedName || slices.Contains(requestNames, f.only)
	}
	return !slices.ContainsFunc(requestNames, func(name string) bool { return slices.Contains(f.others, name) })
}

func (f *modelFilter) equal(other modelFilter) bool {
	return f.only == other.only && slices.Equal(f.others, other.others)
}
