package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file, and the others whose names begin with mp, have the client's side of the plane of
// LMCache's MP servers.

// mpModel says whose chunks a prompt means. On this plane, a chunk belongs to a model, a tenant
// and a number of ranks.
type mpModel struct {
	Name  string `json:"model_name"`
	Salt  string `json:"cache_salt"`
	Tags  tags   `json:"tags"`
	World int    `json:"world_size"`
}

// tags are those of keys, such as lora, and the value of a flag that adds one of them.
type tags map[string]string

func (t tags) list(before string) string {
	var b strings.Builder
	for _, name := range sortedKeys(t) {
		b.WriteString(before + name + "=" + t[name])
	}
	return b.String()
}

func (t *tags) String() string { return strings.TrimPrefix(t.list(" "), " ") }

func (t *tags) Type() string { return "name=value" }

func (t *tags) Set(s string) error {
	name, value, ok := strings.Cut(s, "=")
	if !ok || name == "" {
		return errors.New("want name=value")
	}
	if *t == nil {
		*t = tags{}
	}
	(*t)[name] = value
	return nil
}

func (m mpModel) String() string {
	text := fmt.Sprintf("--model %s --ranks %d", m.Name, m.World)
	if m.Salt != "" {
		text += " --salt " + m.Salt
	}
	return text + m.Tags.list(" --tag ")
}

// takesModel adds the flags that say which model is meant.
func (r *remote) takesModel() {
	f, m := r.Flags(), &r.model
	f.StringVar(&m.Name, "model", "", "MP servers: the model whose chunks are meant (default: all that are stored)")
	f.StringVar(&m.Salt, "salt", "", "MP servers: the tenant (cache_salt) whose chunks are meant")
	f.Var(&m.Tags, "tag", "MP servers: a tag that the chunks have, such as lora=5b0c…; "+
		"may be repeated (default: none, as chunks of the base model)")
	f.IntVar(&m.World, "ranks", 0, "MP servers: the ranks of the engine (world_size)")
}

// modelFields are what these flags say, as requests name it. Each of them means MP servers.
func (r *remote) modelFields() map[string]any {
	m := r.model
	return r.given([]flagField{
		{"model", "model_name", m.Name}, {"salt", "cache_salt", m.Salt},
		{"tag", "tags", m.Tags}, {"ranks", "world_size", m.World},
	})
}

// models returns those of which something is stored, and that are meant.
func (r *remote) models() ([]mpModel, error) {
	given, m := r.Flags().Changed, r.model
	if given("model") && given("ranks") {
		return []mpModel{m}, nil
	}
	v, err := into[struct{ Models []mpModel }](r.get(replica.Servers, "/directory/models"))
	return slices.DeleteFunc(v.Models, func(x mpModel) bool {
		return given("model") && x.Name != m.Name || given("salt") && x.Salt != m.Salt ||
			given("tag") && !maps.Equal(x.Tags, m.Tags) || given("ranks") && x.World != m.World
	}), err
}

// oneModel returns the only one that is meant. Without tags, that is the base model, if there is one.
func (r *remote) oneModel() (mpModel, error) {
	all, err := r.models()
	if err != nil {
		return mpModel{}, err
	}
	base := slices.DeleteFunc(slices.Clone(all), func(m mpModel) bool { return len(m.Tags) > 0 })
	if len(base) > 0 && !r.Flags().Changed("tag") {
		all = base
	}
	switch len(all) {
	case 0:
		return mpModel{}, misuse("nothing like that is stored: name the engine's --model and --ranks")
	case 1:
		return all[0], nil
	}
	names := ""
	for _, m := range all[:min(len(all), 5)] {
		names += "\n  " + m.String()
	}
	return mpModel{}, misuse("%d models or tenants have chunks here; say which one is meant:%s", len(all), names)
}

// prompt is a prompt as the coordinator wants it.
func (m mpModel) prompt(tokens []int64) map[string]any {
	body := map[string]any{"model_name": m.Name, "cache_salt": m.Salt, "world_size": m.World, "token_ids": tokens}
	if len(m.Tags) > 0 {
		body["tags"] = m.Tags
	}
	return body
}

// mostModels is how many models a lookup asks about if none is named.
const mostModels = 20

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

// lookupServers shows which MP servers have the beginning of a prompt.
func (r *remote) lookupServers(tokens []int64, instance string) error {
	models, err := r.models()
	if err != nil {
		return err
	}
	var hits []mpMatch
	for _, m := range models[:min(len(models), mostModels)] {
		answer, found, err := r.match(m, tokens, instance)
		if err != nil {
			return err
		}
		if hits = append(hits, found...); r.json {
			fmt.Fprintf(r.OutOrStdout(), "%s\n", answer)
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
			row(w, who+" the beginning of this prompt; kvctrld diagnose with the same --tokens explains why")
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

// diagnoseServers explains what a lookup finds.
func (r *remote) diagnoseServers(tokens []int64, instance string) error {
	body := r.modelFields()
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
		only[w.ID] = gibibytes(float64(w.Only)/(1<<30)) + " GiB"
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
		head := []any{"MP SERVER", "ADDRESS", "HEARTBEAT", "L1 (GIB)", "L2 (GIB)", "ONLY HERE", "EVENTS"}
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
