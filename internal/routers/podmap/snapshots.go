package podmap

import (
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/internal/routers"
)

// maxNameBytes is the longest model name that the engine plugin leaves unchanged on an MP server. A file name has room
// for no more, and a slash takes five bytes there.
const maxNameBytes = 153

// ShortName returns the name that the engine plugin stores in place of the path of a snapshot in the Hugging Face
// cache, such as ORG/MODEL, or "" if the plugin keeps the name. The result keeps the tag of a LoRA adapter.
func ShortName(loadedName string) string {
	path, tag := routers.SplitLoRATag(loadedName)
	if len(path)+4*strings.Count(path, "/") <= maxNameBytes {
		return ""
	}
	parent, snapshot, _ := strings.CutLast(path, "/snapshots/")
	_, repository, inCache := strings.CutLast(parent, "/models--")
	commit, subdirectory, _ := strings.Cut(snapshot, "/")
	isCommit := len(commit) == 40 && strings.Trim(commit, "0123456789abcdef") == ""
	if !inCache || !isCommit || strings.Contains(repository, "/") {
		return ""
	}
	name := strings.ReplaceAll(repository, "--", "/")
	if subdirectory != "" {
		name += "/" + subdirectory
	}
	return routers.JoinLoRATag(name, tag)
}

// SnapshotNames returns the request names of each short name that a pod of a server may have stored. Another engine may
// have loaded the model by that very name, so there are several, unless podModel tells them apart. The result is nil if
// neither the server's models nor podModel has a short name.
func (m *Map) SnapshotNames(server, podModel string) (names map[string][]string) {
	add := func(loadedName string) {
		if short := ShortName(loadedName); short != "" {
			if names == nil {
				names = map[string][]string{}
			}
			names[short] = append(names[short], m.RequestName(server, loadedName))
		}
	}
	add(podModel)
	for loadedName := range m.modelsOf(server) {
		add(loadedName)
	}
	for short, candidates := range names {
		slices.Sort(candidates)
		candidates = slices.Compact(candidates)
		_, adapter := routers.SplitLoRATag(short)
		if own := m.RequestName(server, short); adapter == "" && !slices.Contains(candidates, own) {
			candidates = append(candidates, own)
		}
		if slices.Contains(candidates, podModel) {
			candidates = []string{podModel}
		}
		names[short] = candidates
	}
	return names
}
