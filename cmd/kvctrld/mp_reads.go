package main

import (
	"cmp"
	"fmt"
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

// maxLookupModels is the number of stored models that one lookup command searches.
const maxLookupModels = 20

// mpMatch is how much of a prompt somebody has.
type mpMatch struct {
	Instance string `json:"instance_id"` // "" for a pool that several servers mount
	IP       string `json:"ip"`
	Port     int    `json:"http_port"`
	Backend  string `json:"backend"`
	Tokens   int    `json:"tokens"`
	Tiers    struct{ L1, L2 int }
	model    mpModel
}

// match returns the raw answer about a prompt of one model, and who has how much.
func (r *remote) match(m mpModel, tokens []int64, instance string) (answer []byte, hits []mpMatch, err error) {
	body := m.prompt(tokens)
	if instance != "" {
		body["instance_ids"] = []string{instance}
	}
	answer, err = r.ask(replica.Servers, "/directory/match"+r.freshness(), body)
	v, err := into[struct{ Instances, Shared []mpMatch }](answer, err)
	hits = append(v.Instances, v.Shared...)
	for i := range hits {
		hits[i].model = m
	}
	return answer, hits, err
}

// lookupServers prints the MP servers that have a prefix of the prompt.
func (r *remote) lookupServers(tokens []int64, instance string) error {
	models, excluded, err := r.models()
	if err != nil {
		return err
	}
	switch {
	case len(models) == 0 && len(excluded) > 0:
		warnf(r.Command, "no chunks are stored for %s; chunks exist for other values, such as %s",
			r.selector, excluded[0])
	case len(models) > maxLookupModels:
		warnf(r.Command, "searching only %d of %d combinations of model and tenant; "+
			"narrow the lookup with --model or --salt", maxLookupModels, len(models))
	}
	var hits []mpMatch
	for _, m := range models[:min(len(models), maxLookupModels)] {
		answer, found, err := r.match(m, tokens, instance)
		if err != nil {
			return err
		}
		if hits = append(hits, found...); r.json {
			if err := printLines(r.OutOrStdout(), string(answer)); err != nil {
				return err
			}
		}
	}
	if r.json {
		return nil
	}
	slices.SortStableFunc(hits, func(a, b mpMatch) int { return cmp.Compare(b.Tokens, a.Tokens) })
	return table(r.Command, func(w io.Writer) {
		if len(hits) == 0 {
			who := "no MP server holds"
			if instance != "" {
				who = fmt.Sprintf("MP server %q does not hold", instance)
			}
			row(w, who+" a prefix of this prompt; run kvctrld diagnose with the same prompt for the cause")
			return
		}
		row(w, "MP SERVER", "ADDRESS", "TOKENS", "IN L1", "IN L2", "MODEL", "RANKS", "TENANT")
		for _, h := range hits {
			who := []any{h.Instance, net.JoinHostPort(h.IP, strconv.Itoa(h.Port)), h.Tokens, h.Tiers.L1, h.Tiers.L2}
			if h.Instance == "" {
				who = []any{"(shared pool)", h.Backend, h.Tokens, 0, h.Tokens}
			}
			row(w, append(who, h.model.Name+h.model.Tags.list(" "), h.model.World, cmp.Or(h.model.Salt, "-"))...)
		}
	})
}

// diagnoseServers prints the diagnosis of a prompt on MP servers.
func (r *remote) diagnoseServers(tokens []int64, instance string) error {
	body := r.selector.fields()
	body["token_ids"] = tokens
	if instance != "" {
		body["instance_id"] = instance
	}
	answer, err := r.ask(replica.Servers, "/directory/diagnose"+r.freshness(), body)
	return show(r, answer, err, func(w io.Writer, d api.Diagnosis) {
		printReasons(w, d.Reasons)
		if len(d.Holders) == 0 {
			return
		}
		row(w)
		row(w, "MP SERVER", "TOKENS", "MODEL", "RANKS", "TENANT")
		for _, h := range d.Holders {
			row(w, cmp.Or(h.Instance, "(shared pool) "+h.Backend), h.Tokens,
				h.Model+tags(h.Tags.Map()).list(" "), h.World, cmp.Or(h.Salt, "-"))
		}
	})
}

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
