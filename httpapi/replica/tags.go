package replica

import (
	"net/http"
	"slices"
	"strings"
)

// tag is an OpenAPI tag: a group of related operations.
type tag struct {
	Name        string `json:"name"`
	Description string `json:"description"`
	// prefixes are the path prefixes of the tag's operations. The longest matching prefix of all tags wins.
	prefixes []string
}

// eventsTag is the tag of POST /events. That operation shares its path with the list of operations.
var eventsTag = tag{
	Name:        "Cache events",
	Description: "Reports from MP servers about stored, accessed and deleted chunks.",
}

// tags lists the tags of both planes, in the order in which API viewers show them.
var tags = []tag{
	{"Lookups", "Find the servers that hold a prompt's KV cache, and explain cache misses.",
		[]string{"/lookup", "/diagnose", "/query", "/directory/", "/tokenize", "/controller/key-stats"}},
	{"Cache management", "Pin, move, prefetch, compress and delete cached chunks.",
		[]string{"/cache/", "/clear", "/pin", "/unpin", "/compress", "/decompress", "/move"}},
	{"Command history", "Status and outcome of operations.", []string{"/events", "/check_finish"}},
	{"Instances", "Register, inspect, drain and remove engines and MP servers.",
		[]string{"/instances", "/query_instance", "/query_worker_info", "/controller/", "/health", "/admin/forget"}},
	eventsTag,
	{"Quotas", "Storage limits for tenants.", []string{"/quota"}},
	{"Configuration", "Settings that apply to the whole fleet.", []string{"/config/", "/admin/chunk-size"}},
	{"Cluster", "Membership, leadership, snapshots and backups of the kvctrl cluster.", []string{"/admin/"}},
	{"Monitoring", "Probes, metrics, status and debugging.",
		[]string{"/", "/healthz", "/admin/status", "/admin/history", "/fleet/"}},
}

// tagOf returns the tag of a route.
func tagOf(rt Route) tag {
	if rt.Method == http.MethodPost && rt.Path == "/events" {
		return eventsTag
	}
	var best tag
	longest := 0
	for _, t := range tags {
		for _, prefix := range t.prefixes {
			if len(prefix) > longest && strings.HasPrefix(rt.Path, prefix) {
				best = t
				longest = len(prefix)
			}
		}
	}
	return best
}

// tagsInUse returns the tags that have at least one documented route.
func tagsInUse(routes []Route) []tag {
	used := map[string]bool{}
	for _, rt := range routes {
		if rt.Summary != "" {
			used[tagOf(rt).Name] = true
		}
	}
	return slices.DeleteFunc(slices.Clone(tags), func(t tag) bool { return !used[t.Name] })
}
