package podmap

import (
	"slices"

	"github.com/kvctrl/kvctrl/internal/routers"
)

// A model has up to three names:
//
//   - Its request name is the one that clients, routers and engines use.
//   - Its loaded name is the one by which vLLM loads it, often a path. Server.Models maps it to the request name.
//   - Its stored name is the one in LMCache's keys. That is the loaded name, or its ShortName if the engine has the
//     plugin.
//
// All routes and the KV events translate between them through this file. Its methods accept a nil Map.

// StoredName is a name under which LMCache may store a model. For a LoRA adapter, both fields are results of
// routers.JoinLoRATag.
type StoredName struct {
	Name   string
	Loaded string // the loaded name that Name stands for
}

// StoredNames returns all names under which LMCache may store the model that inference requests call requestName. The
// first is requestName itself, and the loaded names that any server maps to it follow in sorted order. A short name
// directly follows its loaded name.
//
// Ownership: the caller must not modify the result.
func (m *Map) StoredNames(requestName string) []StoredName {
	if m == nil || m.storedNames[requestName] == nil {
		return appendStoredNames(nil, requestName)
	}
	return m.storedNames[requestName]
}

func appendStoredNames(names []StoredName, loadedName string) []StoredName {
	names = append(names, StoredName{Name: loadedName, Loaded: loadedName})
	if short := ShortName(loadedName); short != "" {
		names = append(names, StoredName{Name: short, Loaded: loadedName})
	}
	return names
}

// RequestName translates the loaded name of a model on the given server into the name that inference requests use. It
// returns loadedName if the map does not rename the model.
func (m *Map) RequestName(server, loadedName string) string {
	if requestName, isRenamed := m.modelsOf(server)[loadedName]; isRenamed {
		return requestName
	}
	return loadedName
}

func (m *Map) modelsOf(server string) map[string]string {
	if m == nil {
		return nil
	}
	if s, isListed := m.Servers[server]; isListed {
		return s.Models
	}
	return m.defaults.Models
}

// Serves reports whether requestName means the model that a server stores under storedName.
func (m *Map) Serves(server, storedName, requestName string) bool {
	return slices.ContainsFunc(m.StoredNames(requestName), func(name StoredName) bool {
		return name.Name == storedName && m.RequestName(server, name.Loaded) == requestName
	})
}

// RequestNames returns the sorted names, other than its own, by which requests refer to one of LMCache's models or LoRA
// adapters on any server.
func (m *Map) RequestNames(storedName string) (names []string) {
	if m == nil {
		return nil
	}
	isWanted := func(name StoredName) bool { return name.Name == storedName }
	for requestName, storedNames := range m.storedNames {
		if requestName != storedName && slices.ContainsFunc(storedNames, isWanted) {
			names = append(names, requestName)
		}
	}
	slices.Sort(names)
	return names
}

// RenamedModels returns the sorted request names of each loaded name that the map renames for any server. It leaves out
// LoRA adapters.
func (m *Map) RenamedModels() map[string][]string {
	renamed := map[string][]string{}
	if m == nil {
		return renamed
	}
	for requestName, storedNames := range m.storedNames {
		for _, name := range storedNames[1:] {
			if _, adapter := routers.SplitLoRATag(name.Name); adapter == "" && name.Name == name.Loaded {
				renamed[name.Loaded] = append(renamed[name.Loaded], requestName)
			}
		}
	}
	for _, requestNames := range renamed {
		slices.Sort(requestNames)
	}
	return renamed
}

// AdapterName returns the name by which requests and engines refer to the LoRA adapter with the given tag, or "" if
// the tag is empty. If the map does not name the adapter, the result matches no engine's adapter.
func (m *Map) AdapterName(storedModel, tag string) string {
	if tag == "" {
		return ""
	}
	adapter := routers.JoinLoRATag(storedModel, tag)
	if names := m.RequestNames(adapter); len(names) > 0 {
		return names[0] // The tag is a hash of the name, so there is no other.
	}
	return adapter
}

// indexStoredNames inverts the Models of all servers and of the defaults. The result maps each request name to the
// list that StoredNames returns for it.
func indexStoredNames(defaults Server, servers map[string]Server) map[string][]StoredName {
	loadedNames := map[string][]string{}
	addModels := func(s Server) {
		for loadedName, requestName := range s.Models {
			if loadedName != requestName && !slices.Contains(loadedNames[requestName], loadedName) {
				loadedNames[requestName] = append(loadedNames[requestName], loadedName)
			}
		}
	}
	addModels(defaults)
	for _, s := range servers {
		addModels(s)
	}
	index := map[string][]StoredName{}
	for requestName, others := range loadedNames {
		slices.Sort(others)
		names := appendStoredNames(nil, requestName)
		for _, loadedName := range others {
			names = appendStoredNames(names, loadedName)
		}
		index[requestName] = names
	}
	return index
}
