package routehealth

import (
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"unicode"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/suggest"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// This file compares the models section of the pod map with the names that MP servers, engines and routers use. An
// entry for a model that is not deployed yet looks much like a wrong one, so only a reversed entry or a near miss is a
// problem.

// checkModels finds the entries of the pod map's models sections that match nothing.
func (o *observation) checkModels() (all []problem.Finding) {
	if o.podMap == nil {
		return nil
	}
	entries := o.podMap.RenamedModels()
	// unnamed holds the stored models that no entry renames, and unserved the names in use that lead to no chunks.
	unnamed := slices.Clone(o.storedModels)
	for loaded := range entries {
		unnamed = slices.DeleteFunc(unnamed, func(name string) bool { return isStoredAs(loaded, name) })
	}
	unserved := slices.Clone(o.unknownModels)
	for _, engine := range o.vllmEngines() {
		unserved = append(unserved, engine.Model)
	}
	unserved = slices.DeleteFunc(unserved, func(name string) bool {
		return name == "" || slices.ContainsFunc(o.podMap.StoredNames(name), func(stored podmap.StoredName) bool {
			return slices.Contains(o.storedModels, stored.Name)
		})
	})

	for _, stored := range slices.Sorted(maps.Keys(entries)) {
		for _, request := range entries[stored] {
			f, found := checkStoredName(stored, request, unnamed)
			if slices.ContainsFunc(o.storedModels, func(name string) bool { return isStoredAs(stored, name) }) {
				f, found = checkRequestName(request, unserved)
			}
			if found {
				all = append(all, f.Of(problem.PodMapEntry, stored))
			}
		}
	}
	return all
}

// isStoredAs reports whether an engine that loads a model by one name may store it under the other.
func isStoredAs(loaded, stored string) bool {
	return stored == loaded || stored == podmap.ShortName(loaded)
}

// checkStoredName explains an entry under whose stored name nothing is stored, if other stored models lack an entry.
func checkStoredName(stored, request string, unnamed []string) (f problem.Finding, found bool) {
	similar, isTypo := nearMiss(stored, unnamed)
	switch {
	case len(unnamed) == 0:
		return f, false
	case slices.Contains(unnamed, request):
		return problem.ModelNameMismatch.Newf("the entry seems to be reversed: MP servers store chunks under %q, "+
			"so routers that ask for %q find nothing", request, stored), true
	case isTypo:
		return problem.ModelNameMismatch.Newf("MP servers store no chunks under this name, but under %q, so "+
			"routers that ask for %q find nothing", similar, request), true
	}
	return problem.ModelNameMismatch.Newf("nothing is stored under this name, which is normal if the model is not "+
		"deployed yet; stored without an entry: %s", quoteAll(unnamed)).NoticeIf(true), true
}

// checkRequestName explains an entry for a stored model, if routers or engines use names that lead to no chunks.
func checkRequestName(request string, unserved []string) (f problem.Finding, found bool) {
	if similar, isTypo := nearMiss(request, unserved); isTypo {
		return problem.ModelNameMismatch.Newf(
			"the request name is %q, but routers or engines use %q, which finds nothing", request, similar), true
	}
	return f, false
}

// nearMiss returns the candidate that is probably meant by name: it differs in case, in its directory or organization,
// or by at most two edits. Names that differ only in digits are other sizes or versions of a model.
func nearMiss(name string, candidates []string) (similar string, found bool) {
	base := func(s string) string { return strings.ToLower(path.Base(s)) }
	letters := func(s string) string { return strings.Join(strings.FieldsFunc(base(s), unicode.IsDigit), "") }
	for _, candidate := range candidates {
		if base(name) == base(candidate) ||
			letters(name) != letters(candidate) && suggest.IsTypo(base(name), base(candidate)) {
			return candidate, true
		}
	}
	return "", false
}

func quoteAll(names []string) string {
	quoted := make([]string, len(names))
	for i, name := range names {
		quoted[i] = fmt.Sprintf("%.200q", name)
	}
	return replica.List(quoted)
}
