package simulation

import (
	"cmp"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// traceIndex adds what the cluster believes, and what the stores hold, to the trace of a failed run.
func (l *layout) traceIndex() {
	if !l.tracing {
		return
	}
	for _, a := range l.directory().Layout().Attachments() {
		l.tracef("attachment: %+v", a)
	}
	bytesOf := l.directory().Chunks().BytesByWriter()
	for _, w := range slices.SortedFunc(maps.Keys(bytesOf), func(a, b topology.Writer) int {
		return cmp.Or(cmp.Compare(a.Server, b.Server), cmp.Compare(a.Incarnation, b.Incarnation),
			cmp.Compare(a.Backend, b.Backend))
	}) {
		l.tracef("index: %+v has %d MiB", w, bytesOf[w]>>20)
	}
	for _, st := range l.stores {
		var unindexed []mpmodel.Object
		for _, name := range st.names() {
			if f := st.files[name]; f != nil && !l.isIndexed(st, f.Object) {
				unindexed = append(unindexed, f.Object)
			}
		}
		l.tracef("store: %s has %d MiB, and its pools lack %v", st.name, st.bytes()>>20, l.names(unindexed...))
	}
}
