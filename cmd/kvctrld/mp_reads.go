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
	Healing struct{ Incomplete []api.Incomplete }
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
			only[w.ID] = gibibytes(float64(w.Only)/(1<<30)) + " GiB"
		}
	}
	used := map[[2]string]string{}
	for _, i := range usage.Instances {
		for _, m := range i.Modules {
			text := gibibytes(float64(m.Used) / (1 << 30))
			if m.Capacity > 0 {
				text += " of " + gibibytes(float64(m.Capacity)/(1<<30))
			}
			if before := used[[2]string{i.ID, m.Tier}]; before != "" {
				text = before + ", " + text
			}
			used[[2]string{i.ID, m.Tier}] = text
		}
	}
	moving := slices.ContainsFunc(servers.Instances, func(s api.Instance) bool { return copyingFor(s) != "" })
	return table(r.Command, func(w io.Writer) {
		head := []any{"MP SERVER", "ADDRESS", "HEARTBEAT", "L1 (GIB)", "L2 (GIB)", "UNIQUE", "EVENTS"}
		if moving {
			head = append(head, "STATE")
		}
		row(w, head...)
		for _, s := range servers.Instances {
			address := net.JoinHostPort(s.IP, strconv.FormatInt(s.HTTPPort, 10))
			l1, l2 := used[[2]string{s.ID, "l1"}], used[[2]string{s.ID, "l2"}]
			cells := []any{
				s.ID, address, known.heard(s.ID), cmp.Or(l1, "-"), cmp.Or(l2, "-"),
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

func gibibytes(n float64) string { return strconv.FormatFloat(n, 'f', 1, 64) }
