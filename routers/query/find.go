package query

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

// find computes the usable prefix of each pod. It leaves the result in q.pods and q.ranks.
func (e *Endpoint) find(q *request) error {
	var m *podmap.Map // nil without a pod map
	if e.pods != nil {
		m = e.pods()
	}
	q.pods, q.ranks, q.matchedEngines = q.pods[:0], q.ranks[:0], q.matchedEngines[:0]
	known, enginesLoRA := false, ""
	for i, model := range m.Stored(q.Model) {
		q.stored = storedQuestion(m, &q.Question, model)
		if i == 0 || q.stored.LoRA != enginesLoRA {
			enginesLoRA = q.stored.LoRA
			e.findEngines(q, m)
		}
		engines := q.selectEngines(m, model)
		for _, f := range e.finders {
			q.found = q.found[:0]
			switch f := f.(type) {
			case routers.EngineIndex: // findEngines has called it
			case routers.PrefixExtender:
				q.found = f.FindAndExtend(&q.stored, engines, q.found)
			default:
				q.found = f.Find(&q.stored, q.found)
			}
			known = known || len(q.found) > 0 || f.Knows(q.stored.Model)
			for _, r := range q.found {
				q.pods = appendPods(q.pods, m, r, model, q.Model)
			}
			if m.HasMultiNode() {
				q.pods = appendMultiNodePods(q.pods, m, q.found, model, q.Model)
			}
		}
	}
	q.addEngines()
	if !known && len(q.pods) == 0 {
		return &rest.Problem{Code: rest.CodeNotFound, Plain: true,
			Detail: fmt.Sprintf("nothing is stored for the model %.200q", q.Model)}
	}
	q.pods = merge(q.pods, len(q.Tokens))
	sortSuspectsLast(q.pods)
	return nil
}

// storedQuestion translates a request into LMCache's terms. model is one of the results of Map.Stored. The result has
// both the name and the tag of a LoRA adapter, as far as the pod map knows them.
func storedQuestion(m *podmap.Map, q *routers.Question, model string) routers.Question {
	stored := *q
	base, tag := routers.SplitAdapter(model)
	stored.Model = base
	switch requestedTag := q.Tags[routers.TagLoRA]; {
	case tag != "": // the request names the adapter as its model
		stored.LoRA = q.Model
	case q.LoRA == "":
		stored.LoRA = m.AdapterName(model, requestedTag)
	case requestedTag == "":
		tag = adapterTag(m, model, q.LoRA)
	}
	if tag != "" {
		stored.Tags = make(map[string]string, len(q.Tags)+1)
		maps.Copy(stored.Tags, q.Tags)
		stored.Tags[routers.TagLoRA] = tag
	}
	return stored
}

// adapterTag returns the tag of an adapter's chunks, or "" if the pod map does not name the adapter.
func adapterTag(m *podmap.Map, model, adapter string) string {
	for _, stored := range m.Stored(adapter) {
		if base, tag := routers.SplitAdapter(stored); tag != "" && base == model {
			return tag
		}
	}
	return ""
}

// findEngines fills q.allEngines with what each engine has in its own caches.
func (e *Endpoint) findEngines(q *request, m *podmap.Map) {
	q.allEngines = q.allEngines[:0]
	for _, f := range e.finders {
		if index, ok := f.(routers.EngineIndex); ok {
			q.allEngines = index.FindEngines(&q.stored, q.allEngines)
		}
	}
	m.AssignServers(q.allEngines)
}

// selectEngines appends to q.matchedEngines the engines that would store the request under the given model name, and
// returns the appended elements.
func (q *request) selectEngines(m *podmap.Map, model string) []routers.EnginePrefix {
	first := len(q.matchedEngines)
	// If the request names an adapter as its model, an engine of unknown model matches only under the adapter's stored
	// name. Under the requested name, the engine's prefix consists of the base model's blocks.
	acceptsUnknownModel := model == q.Model && !isAdapterName(m, q.Model)
	for i := range q.allEngines {
		engine := &q.allEngines[i]
		matches := engine.Model == model || engine.Model == "" && acceptsUnknownModel
		if model != q.Model {
			matches = m.Requested(engine.Server, model) == q.Model && m.Runs(engine, q.stored.Model)
		}
		if matches {
			q.matchedEngines = append(q.matchedEngines, *engine)
		}
	}
	return q.matchedEngines[first:]
}

// isAdapterName reports whether the pod map lists a requested model name as a LoRA adapter. The map may be nil.
func isAdapterName(m *podmap.Map, requested string) bool {
	return m != nil && slices.ContainsFunc(m.Stored(requested)[1:], func(stored string) bool {
		_, tag := routers.SplitAdapter(stored)
		return tag != ""
	})
}

// addEngines adds the prefixes of q.matchedEngines to q.pods and q.ranks.
func (q *request) addEngines() {
	for i := range q.matchedEngines {
		if engine := &q.matchedEngines[i]; engine.NumRanks > 1 || engine.Rank != 0 {
			q.ranks = append(q.ranks, rankPrefix{Reach: engine.Reach(), rank: engine.Rank})
		}
	}
	if len(q.ranks) > 0 {
		q.pods = merge(q.pods, len(q.Tokens))
		q.ranks = mergeRanks(q.ranks, q.pods)
	}
	for i := range q.matchedEngines {
		if r := q.matchedEngines[i].Reach(); r.Disk > 0 {
			r.Server = ""
			q.pods = append(q.pods, r)
		}
	}
}

// appendPods adds the pods that a holder stands for, or its server if no pod is known. It adds none if what the holder
// calls model is not what requests call requested. It leaves the pods of multi-node engines to appendMultiNodePods.
func appendPods(into []routers.Reach, m *podmap.Map, r routers.Reach, model, requested string) []routers.Reach {
	if r.Pod != "" { // an engine, which calls models as requests do
		if _, adapter := routers.SplitAdapter(model); model == requested || adapter != "" {
			r.Server = ""
			into = append(into, r)
		}
		return into
	}
	if m.Requested(r.Server, model) != requested {
		return into
	}
	if m == nil || len(m.Servers[r.Server].Pods) == 0 {
		return append(into, r)
	}
	for _, pod := range m.Servers[r.Server].Pods {
		if m.MultiNodeServers(pod.Address) == nil {
			r.Holder = routers.Holder{Pod: pod.Address}
			into = append(into, r)
		}
	}
	return into
}

// appendMultiNodePods adds each multi-node engine with the prefix that all of its servers hold. found is the result
// of one finder, and is reordered.
func appendMultiNodePods(
	into []routers.Reach, m *podmap.Map, found []routers.Reach, model, requested string,
) []routers.Reach {
	slices.SortFunc(found, func(a, b routers.Reach) int { return compareHolder(a, b.Holder) })
	for _, r := range found {
		if r.Pod != "" || m.Requested(r.Server, model) != requested {
			continue
		}
		for _, pod := range m.Servers[r.Server].Pods {
			servers := m.MultiNodeServers(pod.Address)
			if servers == nil || servers[0] != r.Server { // Add each engine once, at its first server.
				continue
			}
			if common, ok := commonReach(r, servers[1:], found); ok {
				common.Holder = routers.Holder{Pod: pod.Address}
				into = append(into, common)
			}
		}
	}
	return into
}

// commonReach limits a server's reach, per tier, to the reach of the other servers. It returns false if one of them
// is not in found, which is sorted by compareHolder.
func commonReach(common routers.Reach, others []string, found []routers.Reach) (routers.Reach, bool) {
	for _, server := range others {
		i, ok := slices.BinarySearchFunc(found, routers.Holder{Server: server}, compareHolder)
		if !ok {
			return routers.Reach{}, false
		}
		other := &found[i]
		common.GPU = min(common.GPU, other.GPU)
		common.CPU = min(common.CPU, other.CPU)
		common.Disk = min(common.Disk, other.Disk)
		common.Shared = min(common.Shared, other.Shared)
		common.Quiet = common.Quiet || other.Quiet
	}
	return common, true
}

func compareHolder(r routers.Reach, h routers.Holder) int {
	return cmp.Or(cmp.Compare(r.Server, h.Server), cmp.Compare(r.Pod, h.Pod))
}

// nameOf returns how routers know a holder.
func nameOf(r *routers.Reach) string { return cmp.Or(r.Pod, r.Server) }

// merge sorts by name, and keeps the longest prefix per name and tier. No prefix is longer than the prompt.
func merge(all []routers.Reach, tokens int) []routers.Reach {
	slices.SortFunc(all, func(a, b routers.Reach) int { return strings.Compare(nameOf(&a), nameOf(&b)) })
	merged := all[:0]
	for _, r := range all {
		if n := len(merged); n == 0 || nameOf(&merged[n-1]) != nameOf(&r) {
			merged = append(merged, routers.Reach{Holder: r.Holder, Quiet: true})
		}
		m := &merged[len(merged)-1]
		m.Quiet = m.Quiet && r.Quiet
		m.GPU = min(max(m.GPU, r.GPU), tokens)
		m.CPU = min(max(m.CPU, r.CPU, m.GPU), tokens)
		m.Disk = min(max(m.Disk, r.Disk, m.CPU), tokens)
	}
	return merged
}

// sortSuspectsLast moves the pods that may be gone to the end, and otherwise keeps the order.
func sortSuspectsLast(pods []routers.Reach) {
	if !slices.ContainsFunc(pods, func(r routers.Reach) bool { return r.Quiet }) {
		return
	}
	slices.SortStableFunc(pods, func(a, b routers.Reach) int {
		switch {
		case a.Quiet == b.Quiet:
			return 0
		case a.Quiet:
			return 1
		}
		return -1
	})
}
