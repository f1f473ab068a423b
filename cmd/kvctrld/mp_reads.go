package main

import (
	"cmp"
	"io"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file has the read-only commands for MP servers.

// serverList is GET /instances.
type serverList struct{ Instances []api.Instance }

// fleetStatus is GET /status, as far as it is used here.
type fleetStatus struct {
	Ingest struct {
		Streams map[string]struct{} // of the servers that report
	}
	Registry struct {
		Registered int                `json:"servers_registered"`
		Silence    map[string]float64 `json:"seconds_since_heartbeat"` // empty if the leader has not told
	}
	Healing     struct{ Incomplete []api.Incomplete }
	VLLMEngines []replica.VLLMEngine `json:"vllm_engines"`
}

// reports says in a word or two what is known of a server's caches.
func (s *fleetStatus) reports(id string) string {
	if _, speaks := s.Ingest.Streams[id]; !speaks {
		return "none"
	}
	var tiers []string
	for _, p := range s.Healing.Incomplete {
		lost := p.Tier == "l1" || p.Batches+p.Events > 0 // else nobody has said what was there when the server started
		if p.Instance != nil && *p.Instance == id && lost && !slices.Contains(tiers, p.Tier) {
			tiers = append(tiers, p.Tier)
		}
	}
	if len(tiers) > 0 {
		return "some lost (" + strings.Join(tiers, ", ") + ")"
	}
	return "complete"
}

// heard says when a server sent its last heartbeat, or "-".
func (s *fleetStatus) heard(id string) string {
	seconds, known := s.Registry.Silence[id]
	if !known {
		return "-"
	}
	return time.Duration(seconds*float64(time.Second)).Round(100*time.Millisecond).String() + " ago"
}

// printServers lists MP servers with what they store.
func (r *remote) printServers() error {
	answer, err := r.get(replica.Servers, "/instances")
	if err != nil || r.json {
		return show(r, answer, err, func(io.Writer, any) {})
	}
	servers, err := into[serverList](answer, err)
	if err != nil {
		return err
	}
	known, err := into[fleetStatus](r.get(replica.Servers, "/status"))
	if err != nil {
		return err
	}
	usage, err := into[struct{ Instances []api.Usage }](r.get(replica.Servers, "/instances/usage"))
	if err != nil {
		return err
	}
	// Older replicas do not know this one.
	valued, _ := into[struct{ Instances []api.Worth }](r.get(replica.Servers, "/instances/worth"))
	only := map[string]string{}
	for _, w := range valued.Instances {
		only[w.ID] = "unknown"
		if w.Known() {
			only[w.ID] = replica.GiB(float64(w.Only)/(1<<30)) + " GiB"
		}
	}
	usageByID := map[string]api.Usage{}
	for _, u := range usage.Instances {
		usageByID[u.ID] = u
	}
	moving := slices.ContainsFunc(servers.Instances, func(s api.Instance) bool { return copyingFor(s) != "" })
	return table(r.Command, func(w io.Writer) {
		if len(known.VLLMEngines) > 0 {
			printVLLMEngines(w, known.VLLMEngines)
			if len(servers.Instances) == 0 {
				return
			}
			row(w)
		}
		head := []any{"MP SERVER", "ADDRESS", "HEARTBEAT", "L1 (GIB)", "L2 (GIB)", "UNIQUE", "EVENTS"}
		if moving {
			head = append(head, "STATE")
		}
		row(w, head...)
		for _, s := range servers.Instances {
			address := net.JoinHostPort(s.IP, strconv.FormatInt(s.HTTPPort, 10))
			cells := []any{
				s.ID, address, known.heard(s.ID), usageCell(usageByID[s.ID], "l1"), usageCell(usageByID[s.ID], "l2"),
				cmp.Or(only[s.ID], "-"), known.reports(s.ID),
			}
			if moving {
				cells = append(cells, copyingFor(s))
			}
			row(w, cells...)
		}
	})
}

// copyingFor says that a server is on its way out of the fleet, or into it.
func copyingFor(s api.Instance) string {
	switch {
	case s.DrainFailed:
		return "could not be drained"
	case s.Drained:
		return "drained"
	case s.Draining:
		return "being drained"
	case s.Warming:
		return "being warmed"
	}
	return ""
}

// usageCell formats a server's usage of a tier in GiB. It names each backend, unless the tier is a single L1.
func usageCell(usage api.Usage, tier string) string {
	var amounts, labelled []string
	for _, m := range usage.Modules {
		// LMCache lists each P2P peer as an L2 adapter, although the adapter stores nothing.
		if m.Tier != tier || m.Backend == "p2p" && m.Used == 0 {
			continue
		}
		amount := replica.GiB(float64(m.Used) / (1 << 30))
		if m.Capacity > 0 {
			amount += " of " + replica.GiB(float64(m.Capacity)/(1<<30))
		}
		amounts = append(amounts, amount)
		labelled = append(labelled, amount+" ("+m.Backend+")")
	}
	if tier == "l1" && len(amounts) == 1 {
		return amounts[0]
	}
	return cmp.Or(strings.Join(labelled, ", "), "-")
}

// hasVLLMEngines reports whether the replica subscribes to the KV events of any vLLM engine.
func hasVLLMEngines(s replica.Status) bool { return s.Routing != nil && s.Routing.Engines != nil }

// printVLLMEngines lists the vLLM engines whose KV events the replica subscribes to.
func printVLLMEngines(w io.Writer, engines []replica.VLLMEngine) {
	row(w, "VLLM ENGINE", "MODEL", "MP SERVER", "KV EVENTS", "STATE")
	for _, e := range engines {
		state := "connecting"
		if e.Connected {
			state = "connected"
		}
		row(w, e.Pod, cmp.Or(e.Model, "-"), cmp.Or(e.Server, "-"), e.Endpoint, cmp.Or(e.Error, state))
	}
}
