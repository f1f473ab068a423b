package replica

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// Reasons are the findings of a diagnosis, the most certain first.
type Reasons []problem.Reason

// Add appends a finding whose detail is formatted from format and args.
func (r *Reasons) Add(code, advice, format string, args ...any) {
	*r = append(*r, problem.Reason{Code: code, Detail: fmt.Sprintf(format, args...), Advice: advice})
}

// Problems collects the problems of one status response, and merges those that several instances share.
type Problems struct{ findings []problem.Finding }

// AddFinding adds a finding. Findings of the same kind with the same code and advice are listed as one. If a problem
// has only one subject, NAME in its advice is replaced by that subject's name.
func (p *Problems) AddFinding(f problem.Finding) { p.findings = append(p.findings, f) }

// Add adds a problem that is listed as it is and never merged.
func (p *Problems) Add(found problem.Problem) { p.AddFinding(problem.Finding{Problem: found}) }

// problemGroup is one problem together with the instances that have it.
type problemGroup struct {
	problem.Problem          // as reported for the first instance
	kind            string   // type of the instances, such as "engine"; "" for a problem without a subject
	names           []string // names of the instances
	details         []string // the Detail that each instance reported
}

// groups returns the problems in the order in which each was first added.
func (p *Problems) groups() []*problemGroup {
	type key struct {
		kind, code, advice string
		urgent             bool
	}
	var all []*problemGroup
	byKey := map[key]*problemGroup{}
	for _, f := range p.findings {
		if f.Kind == "" {
			all = append(all, &problemGroup{Problem: f.Problem})
			continue
		}
		k := key{f.Kind, f.Code, f.Advice, f.Urgent}
		group := byKey[k]
		if group == nil {
			group = &problemGroup{Problem: f.Problem, kind: f.Kind}
			all = append(all, group)
			byKey[k] = group
		}
		group.names = append(group.names, f.Name)
		group.details = append(group.details, f.Detail)
	}
	return all
}

// List returns the problems, urgent ones first.
func (p *Problems) List() []problem.Problem {
	all := []problem.Problem{}
	for _, group := range p.groups() {
		all = append(all, group.merged())
	}
	slices.SortStableFunc(all, urgentFirst)
	return all
}

func urgentFirst(a, b problem.Problem) int {
	switch {
	case a.Urgent == b.Urgent:
		return 0
	case a.Urgent:
		return -1
	}
	return 1
}

// merged returns the group as one problem that names its instances.
func (g problemGroup) merged() problem.Problem {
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
