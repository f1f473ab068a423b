package query

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// find computes the usable prefix of each pod, and stores the result in q.results and q.ranks. LMCache may store the
// requested model under several names, so find queries every finder under each name and merges the matches. It returns
// a not-found error if no finder knows the model.
func (e *Endpoint) find(q *request) error {
	var m *podmap.Map // nil without a pod map
	if e.podMap != nil {
		m = e.podMap()
	}
	q.results = q.results[:0]
	q.ranks = q.ranks[:0]
	q.matchedEngines = q.matchedEngines[:0]
	isKnownModel := false
	lastLoRA := "" // the LoRA adapter for which q.allEngines was computed
	for i, name := range m.StoredNames(q.Model) {
		if i > 0 && name.Name == q.Model {
			continue // A snapshot is served under its short name, which came first.
		}
		q.storedQuery = toStoredQuery(m, &q.Query, name.Name)
		if i == 0 || q.storedQuery.LoRA != lastLoRA {
			lastLoRA = q.storedQuery.LoRA
			e.findEngines(q, m)
		}
		engines := q.selectEngines(m, name)
		e.findOtherModels(q, m, name)
		a := attribution{podMap: m, name: name, requestName: q.Model, world: anyWorld, otherModel: q.otherModel}
		for _, f := range e.finders {
			if _, isServers := f.(routers.PrefixExtender); !isServers && name.Name != name.Loaded {
				continue // Only MP servers have short names.
			}
			q.finderMatches = q.finderMatches[:0]
			switch f := f.(type) {
			case routers.EngineIndex: // findEngines has already queried the index
			case routers.PrefixExtender:
				q.findByWorld(f, a, engines)
			default:
				if name.Loaded == q.Model && isAdapterName(m, q.Model) {
					break // Without the adapter's tag, the query would find the base model's chunks.
				}
				q.finderMatches = f.Find(&q.storedQuery, q.finderMatches)
				q.addMatches(&a)
			}
			isKnownModel = isKnownModel || len(q.finderMatches) > 0 || f.Knows(q.storedQuery.Model)
		}
	}
	q.addEngines()
	if !isKnownModel && len(q.results) == 0 {
		e.unknown.add(q.Model)
		return &rest.Problem{Code: rest.CodeNotFound, Plain: true,
			Detail: fmt.Sprintf("nothing is stored for the model %.200q", q.Model)}
	}
	q.results = mergeByHolder(q.results, len(q.Tokens))
	q.separateUnavailable()
	sortSuspectsLast(q.results)
	return nil
}

// separateUnavailable moves the unavailable holders from q.results to q.unavailable.
func (q *request) separateUnavailable() {
	q.unavailable = q.unavailable[:0]
	for i := range q.results {
		if match := &q.results[i]; match.Unavailable {
			q.unavailable = append(q.unavailable, holderName(match))
		}
	}
	if len(q.unavailable) > 0 {
		q.results = slices.DeleteFunc(q.results, func(match routers.PrefixMatch) bool { return match.Unavailable })
	}
}

// toStoredQuery translates a router's query into a query for storedName, which is among the results of
// Map.StoredNames. The result has both the name and the tag of a LoRA adapter, as far as the pod map knows them.
func toStoredQuery(m *podmap.Map, q *routers.Query, storedName string) routers.Query {
	storedQuery := *q
	base, tag := routers.SplitLoRATag(storedName)
	storedQuery.Model = base
	switch requestedTag := q.Tags[routers.TagLoRA]; {
	case tag != "": // the request names the adapter as its model
		storedQuery.LoRA = q.Model
	case q.LoRA == "":
		storedQuery.LoRA = m.AdapterName(storedName, requestedTag)
	case requestedTag == "":
		tag = adapterTag(m, storedName, q.LoRA)
	}
	if tag != "" {
		storedQuery.Tags = make(map[string]string, len(q.Tags)+1)
		maps.Copy(storedQuery.Tags, q.Tags)
		storedQuery.Tags[routers.TagLoRA] = tag
	}
	return storedQuery
}

// adapterTag returns the routers.TagLoRA value of the chunks of a base model's LoRA adapter, or "" if the pod map does
// not name the adapter.
func adapterTag(m *podmap.Map, baseModel, adapter string) string {
	for _, name := range m.StoredNames(adapter) {
		if base, tag := routers.SplitLoRATag(name.Name); tag != "" && base == baseModel {
			return tag
		}
	}
	return ""
}

// findEngines fills q.allEngines with the prefix that each engine rank has in its own caches.
func (e *Endpoint) findEngines(q *request, m *podmap.Map) {
	q.allEngines = q.allEngines[:0]
	for _, f := range e.finders {
		if index, ok := f.(routers.EngineIndex); ok {
			q.allEngines = index.FindEngines(&q.storedQuery, q.allEngines)
		}
	}
	m.AssignServers(q.allEngines)
}

// selectEngines appends to q.matchedEngines the engines that would store the request under name, and returns the
// appended elements.
func (q *request) selectEngines(m *podmap.Map, name podmap.StoredName) []routers.EnginePrefix {
	first := len(q.matchedEngines)
	// If the request names an adapter as its model, an engine of unknown model matches only under the adapter's stored
	// name. Under the requested name, the engine's prefix consists of the base model's blocks.
	acceptsUnknownModel := name.Loaded == q.Model && !isAdapterName(m, q.Model)
	for i := range q.allEngines {
		engine := &q.allEngines[i]
		matches := engine.Model == name.Loaded || engine.Model == "" && acceptsUnknownModel
		if name.Loaded != q.Model {
			matches = m.RequestName(engine.Server, name.Loaded) == q.Model && m.MayServe(engine, name)
		}
		if matches {
			q.matchedEngines = append(q.matchedEngines, *engine)
		}
	}
	return q.matchedEngines[first:]
}

// isAdapterName reports whether the pod map lists a requested model name as a LoRA adapter. The map may be nil.
func isAdapterName(m *podmap.Map, requestName string) bool {
	return m != nil && slices.ContainsFunc(m.StoredNames(requestName)[1:], func(name podmap.StoredName) bool {
		_, tag := routers.SplitLoRATag(name.Name)
		return tag != ""
	})
}

// addEngines adds the prefixes of q.matchedEngines to q.results and q.ranks.
func (q *request) addEngines() {
	for i := range q.matchedEngines {
		engine := &q.matchedEngines[i]
		if engine.NumRanks > 1 || engine.Rank != 0 {
			q.ranks = append(q.ranks, rankPrefix{PrefixMatch: engine.UsablePrefix(), rank: engine.Rank})
		}
	}
	if len(q.ranks) > 0 {
		// At this point, q.results holds only the prefixes from servers, which all ranks of a pod can load.
		q.results = mergeByHolder(q.results, len(q.Tokens))
		q.ranks = mergeRanks(q.ranks, q.results)
	}
	for i := range q.matchedEngines {
		if match := q.matchedEngines[i].UsablePrefix(); match.Disk > 0 {
			match.Server = ""
			q.results = append(q.results, match)
		}
	}
}

// appendPods expands one match of a finder into one match for each pod of its server that a includes. If the server has
// no known pods, it appends the match itself. It appends nothing if the holder does not serve the stored name under the
// request name. It leaves the pods of multi-node engines to appendMultiNodePods.
func appendPods(into []routers.PrefixMatch, match routers.PrefixMatch, a *attribution) []routers.PrefixMatch {
	m := a.podMap
	loadedName := a.name.Loaded
	requestName := a.requestName
	if match.Pod != "" { // the holder is an engine, and engines use request names
		if _, adapter := routers.SplitLoRATag(loadedName); loadedName == requestName || adapter != "" {
			match.Server = ""
			into = append(into, match)
		}
		return into
	}
	if m.RequestName(match.Server, loadedName) != requestName {
		return into
	}
	if m == nil || len(m.Servers[match.Server].Pods) == 0 {
		return append(into, match)
	}
	server := match.Server
	for _, pod := range m.Servers[server].Pods {
		if m.MultiNodeServers(pod.Address) == nil && a.includes(server, &pod) {
			match.Holder = routers.Holder{Pod: pod.Address}
			into = append(into, match)
		}
	}
	return into
}

// appendMultiNodePods appends a match for each multi-node engine, with the prefix that all of the engine's servers
// hold. found is the result of one finder; appendMultiNodePods sorts it in place.
func appendMultiNodePods(into, found []routers.PrefixMatch, a *attribution) []routers.PrefixMatch {
	m := a.podMap
	slices.SortFunc(found, func(a, b routers.PrefixMatch) int { return compareHolder(a, b.Holder) })
	for _, match := range found {
		if match.Pod != "" || m.RequestName(match.Server, a.name.Loaded) != a.requestName {
			continue
		}
		for _, pod := range m.Servers[match.Server].Pods {
			servers := m.MultiNodeServers(pod.Address)
			if servers == nil || servers[0] != match.Server || !a.includes(match.Server, &pod) {
				continue // Each engine is added once, at its first server.
			}
			if common, ok := intersectMatches(match, servers[1:], found); ok {
				common.Holder = routers.Holder{Pod: pod.Address}
				into = append(into, common)
			}
		}
	}
	return into
}

// intersectMatches limits one server's match, in each tier, to the prefix that the other servers also hold. It returns
// false if one of the other servers has no match in found, which must be sorted by compareHolder.
func intersectMatches(
	common routers.PrefixMatch, others []string, found []routers.PrefixMatch,
) (routers.PrefixMatch, bool) {
	for _, server := range others {
		i, ok := slices.BinarySearchFunc(found, routers.Holder{Server: server}, compareHolder)
		if !ok {
			return routers.PrefixMatch{}, false
		}
		other := &found[i]
		common.GPU = min(common.GPU, other.GPU)
		common.CPU = min(common.CPU, other.CPU)
		common.Disk = min(common.Disk, other.Disk)
		common.Shared = min(common.Shared, other.Shared)
		common.MayLeave = common.MayLeave || other.MayLeave
		common.Unavailable = common.Unavailable || other.Unavailable
	}
	return common, true
}

// compareHolder orders a match relative to a holder, by server ID and then by pod address.
func compareHolder(match routers.PrefixMatch, h routers.Holder) int {
	return cmp.Or(cmp.Compare(match.Server, h.Server), cmp.Compare(match.Pod, h.Pod))
}

// holderName returns the key of a match in the response: the pod's address, or the server's ID if the pod is unknown.
func holderName(match *routers.PrefixMatch) string { return cmp.Or(match.Pod, match.Server) }

// mergeByHolder sorts matches by holderName and merges those with the same name, in place. A merged match has the
// longest prefix in each tier, limited to promptTokens. It is suspect only if all of its inputs are.
func mergeByHolder(matches []routers.PrefixMatch, promptTokens int) []routers.PrefixMatch {
	slices.SortFunc(matches, func(a, b routers.PrefixMatch) int {
		return strings.Compare(holderName(&a), holderName(&b))
	})
	merged := matches[:0]
	for _, match := range matches {
		if n := len(merged); n == 0 || holderName(&merged[n-1]) != holderName(&match) {
			merged = append(merged, routers.PrefixMatch{Holder: match.Holder, MayLeave: true})
		}
		last := &merged[len(merged)-1]
		last.MayLeave = last.MayLeave && match.MayLeave
		last.Unavailable = last.Unavailable || match.Unavailable
		last.GPU = min(max(last.GPU, match.GPU), promptTokens)
		last.CPU = min(max(last.CPU, match.CPU, last.GPU), promptTokens)
		last.Disk = min(max(last.Disk, match.Disk, last.CPU), promptTokens)
	}
	return merged
}

// sortSuspectsLast moves the matches of suspect and draining holders to the end, and otherwise keeps the order.
func sortSuspectsLast(pods []routers.PrefixMatch) {
	if !slices.ContainsFunc(pods, func(match routers.PrefixMatch) bool { return match.MayLeave }) {
		return
	}
	slices.SortStableFunc(pods, func(a, b routers.PrefixMatch) int {
		switch {
		case a.MayLeave == b.MayLeave:
			return 0
		case a.MayLeave:
			return 1
		}
		return -1
	})
}
