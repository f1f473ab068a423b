package query

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

// find asks everybody who has something of the prompt, and merges the answers by pod. A tier that
// continues what another one begins is found only by a finder that knows both.
func (e *Endpoint) find(q *request) error {
	var m *podmap.Map // nil without one
	if e.pods != nil {
		m = e.pods()
	}
	q.pods = q.pods[:0]
	known, asked := false, q.Question
	for _, model := range m.Stored(q.Model) {
		asked.Model, asked.LoRA, asked.Tags = model, q.LoRA, q.Tags
		if base, adapter := routers.SplitAdapter(model); adapter != "" { // requests call it a model
			asked.Model, asked.LoRA, asked.Tags = base, q.Model, map[string]string{routers.TagLoRA: adapter}
		} else if len(q.Tags) == 0 {
			asked.Tags = tagsOf(m, model, q.LoRA)
		} else if tag := q.Tags[routers.TagLoRA]; q.LoRA == "" && tag != "" {
			// If the map has no name for it, this is something that no engine has.
			asked.LoRA = m.Requested("", routers.Adapter(model, tag))
		}
		for _, f := range e.finders {
			q.found = f.Find(&asked, q.found[:0])
			known = known || len(q.found) > 0 || f.Knows(asked.Model)
			for _, r := range q.found {
				q.pods = appendPods(q.pods, m, r, model, q.Model)
			}
			if m.HasMultiNode() {
				q.pods = appendMultiNodePods(q.pods, m, q.found, model, q.Model)
			}
		}
	}
	if !known {
		return &rest.Problem{Code: rest.CodeNotFound, Plain: true,
			Detail: fmt.Sprintf("nothing is stored for the model %.200q", q.Model)}
	}
	q.pods = merge(q.pods, len(q.Tokens))
	return nil
}

// tagsOf returns the tags of an adapter's chunks, if the map names it.
func tagsOf(m *podmap.Map, model, adapter string) map[string]string {
	for _, stored := range m.Stored(adapter) {
		if base, tag := routers.SplitAdapter(stored); tag != "" && base == model {
			return map[string]string{routers.TagLoRA: tag}
		}
	}
	return nil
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

// merge sorts by name, those that may be gone last, and leaves the best of each tier. Nobody has more than the prompt.
func merge(all []routers.Reach, tokens int) []routers.Reach {
	slices.SortFunc(all, func(a, b routers.Reach) int { return cmp.Compare(nameOf(&a), nameOf(&b)) })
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
	slices.SortStableFunc(merged, func(a, b routers.Reach) int {
		switch {
		case a.Quiet == b.Quiet:
			return 0
		case a.Quiet:
			return 1
		}
		return -1
	})
	return merged
}
