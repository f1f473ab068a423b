package podmap

import (
	"slices"

	"github.com/kvctrl/kvctrl/internal/routers"
)

// A model has two names. Its stored name is the one under which LMCache stores its chunks, often a path. Its request
// name is the one that clients, routers and engines use. The two are equal unless the pod map renames the model.

// RequestName translates the stored name of a model on the given server into the name that inference requests use. It
// returns storedName if the map does not rename the model. The map may be nil.
func (m *Map) RequestName(server, storedName string) string {
	if m == nil {
		return storedName
	}
	s, isListed := m.Servers[server]
	if !isListed {
		s = m.defaults
	}
	if requestName, isRenamed := s.Models[storedName]; isRenamed {
		return requestName
	}
	return storedName
}

// RequestNames returns the sorted names by which requests refer to one of LMCache's models or LoRA adapters, if the map
// renames it for any server. The map may be nil.
func (m *Map) RequestNames(storedName string) (names []string) {
	if m == nil {
		return nil
	}
	for requestName, storedNames := range m.storedNames {
		if slices.Contains(storedNames[1:], storedName) {
			names = append(names, requestName)
		}
	}
	slices.Sort(names)
	return names
}

// StoredNames returns all names under which LMCache may store the model that inference requests call requestName. The
// first element is requestName itself. The others are the stored names that any server maps to it, in sorted order. The
// map may be nil.
//
// Ownership: the caller must not modify the result.
func (m *Map) StoredNames(requestName string) []string {
	if m == nil || m.storedNames[requestName] == nil {
		return []string{requestName}
	}
	return m.storedNames[requestName]
}

// RenamedModels returns the sorted request names of each stored name that the map renames for any server. It leaves out
// LoRA adapters.
func (m *Map) RenamedModels() map[string][]string {
	renamed := map[string][]string{}
	for _, storedNames := range m.storedNames {
		for _, storedName := range storedNames[1:] {
			if _, adapter := routers.SplitLoRATag(storedName); adapter == "" {
				renamed[storedName] = m.RequestNames(storedName)
			}
		}
	}
	return renamed
}

// AdapterName returns the name by which requests and engines refer to the LoRA adapter with the given tag, or "" if
// the tag is empty. If the map does not name the adapter, the result matches no engine's adapter. The map may be nil.
func (m *Map) AdapterName(model, tag string) string {
	if tag == "" {
		return ""
	}
	return m.RequestName("", routers.JoinLoRATag(model, tag))
}

// indexStoredNames inverts the Models of all servers and of the defaults. The result maps each request name to the
// list that StoredNames returns for it.
func indexStoredNames(defaults Server, servers map[string]Server) map[string][]string {
	index := map[string][]string{}
	addModels := func(s Server) {
		for storedName, requestName := range s.Models {
			if !slices.Contains(index[requestName], storedName) {
				index[requestName] = append(index[requestName], storedName)
			}
		}
	}
	addModels(defaults)
	for _, s := range servers {
		addModels(s)
	}
	for requestName, storedNames := range index {
		slices.Sort(storedNames)
		others := slices.DeleteFunc(storedNames, func(name string) bool { return name == requestName })
		index[requestName] = append([]string{requestName}, others...)
	}
	return index
}
