package replica

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Reason is one finding of a diagnosis: what was observed, and what to do about it.
type Reason struct {
	Code   string `json:"code"`
	Detail string `json:"detail"`
	Advice string `json:"advice"`
}

// Reasons are the findings of a diagnosis, the most certain first.
type Reasons []Reason

// Add appends a finding whose detail is formatted from format and args.
func (r *Reasons) Add(code, advice, format string, args ...any) {
	*r = append(*r, Reason{Code: code, Detail: fmt.Sprintf(format, args...), Advice: advice})
}

// Problem is an unhealthy condition of the cluster or the fleet, with a remedy. The web UI and kvctrld status
// display the problems in Status.
type Problem struct {
	Reason
	Urgent bool `json:"urgent"` // false for a notice: a condition that clears by itself or was chosen
	// Node is the ID of the replica that has the problem, or "" if it concerns the cluster or the fleet. Other replicas
	// may not know of it.
	Node string `json:"node_id,omitempty"`
}

// Problems collects the problems of one status response, and merges those that several instances share.
type Problems struct{ groups []problemGroup }

// problemGroup is one problem together with the instances that have it.
type problemGroup struct {
	Problem          // as reported for the first instance
	kind    string   // type of the instances, such as "engine"; "" for a problem from Add
	names   []string // names of the instances
	details []string // the Detail that each instance reported
}

// Add adds a problem that is listed as it is and never merged.
func (p *Problems) Add(problem Problem) { p.groups = append(p.groups, problemGroup{Problem: problem}) }

// Of adds a problem of one named instance of a kind, such as "engine". Matching problems of the same kind are
// merged. If a problem has only one instance, NAME in its advice is replaced by that instance's name.
func (p *Problems) Of(kind, name string, problem Problem) {
	i := slices.IndexFunc(p.groups,
		func(s problemGroup) bool {
			return s.kind == kind && s.Code == problem.Code && s.Advice == problem.Advice && s.Urgent == problem.Urgent
		})
	if i < 0 {
		i = len(p.groups)
		p.groups = append(p.groups, problemGroup{Problem: problem, kind: kind})
	}
	group := &p.groups[i]
	group.names = append(group.names, name)
	group.details = append(group.details, problem.Detail)
}

// List returns the problems, urgent ones first.
func (p *Problems) List() []Problem {
	all := make([]Problem, len(p.groups))
	for i, group := range p.groups {
		all[i] = group.merged()
	}
	slices.SortStableFunc(all, urgentFirst)
	return all
}

func urgentFirst(a, b Problem) int {
	switch {
	case a.Urgent == b.Urgent:
		return 0
	case a.Urgent:
		return -1
	}
	return 1
}

// merged returns the group as one problem that names its instances.
func (g problemGroup) merged() Problem {
	problem := g.Problem
	switch len(g.names) {
	case 0:
	case 1:
		problem.Detail = fmt.Sprintf("%s %s: %s", g.kind, g.names[0], g.Detail)
		problem.Advice = strings.ReplaceAll(g.Advice, "NAME", g.names[0])
	default:
		example := ""
		if slices.ContainsFunc(g.details, func(detail string) bool { return detail != g.Detail }) {
			example = ", for example " + g.names[0]
		}
		problem.Detail = fmt.Sprintf("%d %ss (%s)%s: %s", len(g.names), g.kind, List(g.names), example, g.Detail)
	}
	return problem
}

// Ago formats a duration with one rounded unit, such as "45 s", "12 min" or "3 days".
func Ago(d time.Duration) string {
	switch s := max(math.Round(d.Seconds()), 0); {
	case s < 120:
		return fmt.Sprintf("%.0f s", s)
	case s < 7200:
		return fmt.Sprintf("%.0f min", s/60)
	case s < 172800:
		return fmt.Sprintf("%.0f h", s/3600)
	default:
		return fmt.Sprintf("%.0f days", s/86400)
	}
}

// maxListedNames is the number of names after which List abbreviates.
const maxListedNames = 3

// List joins names with commas, and abbreviates a long list as "a, b, c and 2 more".
func List(names []string) string {
	if len(names) <= maxListedNames {
		return strings.Join(names, ", ")
	}
	return fmt.Sprintf("%s and %d more", strings.Join(names[:maxListedNames], ", "), len(names)-maxListedNames)
}

// GiB formats an amount in GiB, without the unit. An amount below 1 has up to three significant digits, so that only
// zero is shown as 0.0.
func GiB(amount float64) string {
	if amount <= 0 || amount >= 1 {
		return strconv.FormatFloat(amount, 'f', 1, 64)
	}
	decimals := 2 - int(math.Floor(math.Log10(amount)))
	text := strings.TrimRight(strconv.FormatFloat(amount, 'f', decimals, 64), "0")
	if strings.HasSuffix(text, ".") {
		return text + "0"
	}
	return text
}
