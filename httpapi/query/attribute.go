package query

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// This file decides which of a server's pods can use its chunks. Engines of several models and world sizes may share
// one MP server, as with the DaemonSet of LMCache's operator.

// anyWorld is the attribution.world of a finder that does not tell world sizes apart.
const anyWorld = -1

// attribution selects the pods that get a finder's matches for one of LMCache's names for the requested model.
type attribution struct {
	podMap      *podmap.Map // may be nil
	name        podmap.StoredName
	requestName string
	// world is the world size of the matches. They go to the pods for which the pod map has the same value, which is 0
	// for the pods without one.
	world int
	// otherModel holds the addresses of the pods whose KV events show that they run another model.
	otherModel map[string]bool
}

// includes reports whether a pod of a server gets the server's matches.
func (a *attribution) includes(server string, pod *podmap.Pod) bool {
	return !a.otherModel[pod.Address] && (a.world == anyWorld || a.world == pod.WorldSize) &&
		a.podMap.MayServe(&routers.EnginePrefix{Server: server, Model: pod.Model}, a.name)
}

// findOtherModels fills q.otherModel with the pods that run another model than the one stored under name.
//
// Different names alone prove nothing: without an entry in the pod map, an engine's name for a model need not be
// LMCache's. So either some engine must use the requested name, or LMCache must know the pod's model by its name.
func (e *Endpoint) findOtherModels(q *request, m *podmap.Map, name podmap.StoredName) {
	clear(q.otherModel)
	isServedName := slices.ContainsFunc(q.allEngines, func(engine routers.EnginePrefix) bool {
		return engine.Model != "" && m.MayServe(&engine, name)
	})
	for i := range q.allEngines {
		engine := &q.allEngines[i]
		if m.MayServe(engine, name) || !isServedName && !e.isStored(m, engine.Model) {
			continue
		}
		if q.otherModel == nil {
			q.otherModel = map[string]bool{}
		}
		q.otherModel[engine.Pod] = true
	}
}

// isStored reports whether MP servers have chunks of the model that requests call requestName.
func (e *Endpoint) isStored(m *podmap.Map, requestName string) bool {
	return slices.ContainsFunc(e.finders, func(f routers.Finder) bool {
		_, isServers := f.(routers.PrefixExtender)
		isKnown := func(name podmap.StoredName) bool { return f.Knows(name.Name) }
		return isServers && slices.ContainsFunc(m.StoredNames(requestName), isKnown)
	})
}

// findByWorld queries MP servers once for each world size in the pod map, and once for the pods without one. It extends
// the engines, which it reorders, and appends the matches to q.results.
func (q *request) findByWorld(f routers.PrefixExtender, a attribution, engines []routers.EnginePrefix) {
	m := a.podMap
	if len(m.WorldSizes()) > 1 {
		slices.SortStableFunc(engines, func(x, y routers.EnginePrefix) int {
			return cmp.Compare(m.WorldSize(x.Pod), m.WorldSize(y.Pod))
		})
	}
	for _, a.world = range m.WorldSizes() {
		n := 0
		for n < len(engines) && m.WorldSize(engines[n].Pod) == a.world {
			n++
		}
		q.storedQuery.WorldSize = a.world
		q.finderMatches = f.FindAndExtend(&q.storedQuery, engines[:n], q.finderMatches[:0])
		q.addMatches(&a)
		engines = engines[n:]
	}
	q.storedQuery.WorldSize = 0
}

// addMatches appends q.finderMatches to q.results, with each server's match expanded into matches of its pods.
func (q *request) addMatches(a *attribution) {
	for _, match := range q.finderMatches {
		q.results = appendPods(q.results, match, a)
	}
	if a.podMap.HasMultiNode() {
		q.results = appendMultiNodePods(q.results, q.finderMatches, a)
	}
}
