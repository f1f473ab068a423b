// Package podmap maintains the pod map, which lists the engine pods that each LMCache instance serves.
//
// kvctrl knows which instance (an MP server or an in-process engine) holds a chunk, but a router chooses between pod
// addresses. The pod map translates the former into the latter. It also translates between LMCache's model names and
// the names in inference requests, and holds the settings for publishing KV events.
//
// The map has two sources:
//
//   - The YAML file of --kv-events-map lists servers and their pods. Parse reads it.
//   - The file's optional kubernetes section enables discovery. The package then lists and watches pods, and assigns
//     each ready engine pod to the registered instance in the same pod or on the same node.
//
// A Watcher merges both sources into an immutable Map, and replaces the Map whenever a source changes. If a source
// fails, its last valid state stays in use.
//
// Goroutines: Watcher.Serve starts two goroutines per entry of the kubernetes section, and waits for them.
//
// docs/glossary.md defines the terms.
package podmap
