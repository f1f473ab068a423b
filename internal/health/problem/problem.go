// Package problem is the catalog of the problems and notices that kvctrl reports. Each code is declared once, as a
// [Type]. The status, the web UI, the gauge kvctrl_problems, the alert KvctrlProblem and the tables in
// docs/reference/codes.md all derive from that declaration.
//
// To add a problem, declare its Type in the catalog file of its area, report it where the condition is detected, and
// run make docs:
//
//	problems.AddFinding(problem.SameID.Newf("registered from %s and %s", a, b).Of(problem.Server, id))
package problem

import (
	"fmt"
	"time"
)

// Severity says whether an operator has to act. It is a label of kvctrl_problems.
type Severity string

const (
	// Urgent is the severity of a problem. It fails kvctrld status --strict, and raises an alert.
	Urgent Severity = "problem"
	// Notice is the severity of a condition that clears by itself or was chosen.
	Notice Severity = "notice"
)

// Type declares a problem or a notice.
type Type struct {
	// Code identifies the type in JSON and in metrics. It must not change.
	Code     string
	Area     *Area
	Severity Severity
	// NoticeIf says when an urgent type is only a notice, such as "no server uses the pool". See [Finding.NoticeIf].
	NoticeIf string
	// Cause describes the condition for the reference, in Markdown.
	Cause string
	// Remedy is the advice in the status and the reference, in plain text. NAME stands for the subject's name.
	Remedy string

	// NormalTime is how long the condition can last during routine work, such as a rollout. It is reported only once
	// it has lasted longer.
	NormalTime time.Duration
	// NoticeTime replaces NormalTime while NoticeIf applies, unless it is 0.
	NoticeTime time.Duration
	// EarlyNotice makes the problem a notice during its normal time, because an operator may be waiting for it to end.
	EarlyNotice bool
	// Hides is the code of the findings that cannot be observed while this condition holds. They keep their age. If one
	// of them was being reported, this type has no normal time, so that a second failure never improves the status.
	Hides string

	// Alerts names the rules in deploy/alerts.yml that are specific to this cause, if there are any. The catch-all
	// alert stays quiet while one of them is active.
	Alerts []string
}

// Area is a group of related types, and a section of the reference.
type Area struct {
	Title string
	// Intro precedes the area's table in the reference, in Markdown.
	Intro string
}

var (
	types  []*Type
	byCode = map[string]*Type{}
)

// define adds a type to the catalog.
func (a *Area) define(t Type) *Type {
	if byCode[t.Code] != nil {
		panic("bug: the problem code " + t.Code + " is declared twice")
	}
	t.Area = a
	types = append(types, &t)
	byCode[t.Code] = &t
	return &t
}

// Types returns the catalog in the order of declaration. The caller must not change it.
func Types() []*Type { return types }

// Lookup returns the type with the given code, or nil.
func Lookup(code string) *Type { return byCode[code] }

// Severities returns the severities that findings of this type can have.
func (t *Type) Severities() []Severity {
	if t.NoticeIf != "" || t.EarlyNotice {
		return []Severity{Urgent, Notice}
	}
	return []Severity{t.Severity}
}

// New returns a finding with the type's severity and remedy. detail says what was observed.
func (t *Type) New(detail string) Finding {
	reason := Reason{Code: t.Code, Detail: detail, Advice: t.Remedy}
	return Finding{Reason: reason, Urgent: t.Severity == Urgent}
}

// Newf is like New, with a formatted detail.
func (t *Type) Newf(format string, args ...any) Finding { return t.New(fmt.Sprintf(format, args...)) }

// Reason is one finding of a diagnosis: what was observed, and what to do about it.
type Reason struct {
	Code   string `json:"code"`
	Detail string `json:"detail"`
	Advice string `json:"advice"`
}

// Problem is an unhealthy condition of the cluster or the fleet, with a remedy, as the status lists it.
type Problem struct {
	Reason
	Urgent bool `json:"urgent"` // false for a notice: a condition that clears by itself or was chosen
	// Node is the ID of the replica that has the problem, or "" if it concerns the cluster or the fleet. Other replicas
	// may not know of it.
	Node string `json:"node_id,omitempty"`
}

// Finding is one occurrence of a problem or a notice, with its subject.
type Finding struct {
	Problem
	// Kind and Name identify the subject, such as "MP server" and its ID. Both are empty if the finding has no
	// single subject.
	Kind, Name string
}

// The kinds of subjects. The web UI has a view for most of them.
const (
	Server      = "MP server"
	SharedPool  = "shared pool"
	Tenant      = "tenant"
	Model       = "model"
	Engine      = "engine"
	Worker      = "worker"
	VLLMEngine  = "vLLM engine"
	Pod         = "pod"
	PodMapEntry = "pod map entry"
	Router      = "router"
)

// Of returns the finding with a subject. The status lists subjects of one kind together if they have the same code,
// severity and advice.
func (f Finding) Of(kind, name string) Finding {
	f.Kind, f.Name = kind, name
	return f
}

// On returns the finding as a problem of one replica, or as one that only that replica observes.
func (f Finding) On(nodeID string) Finding {
	f.Node = nodeID
	return f
}

// WithAdvice returns the finding with advice that is more specific than its type's remedy.
func (f Finding) WithAdvice(advice string) Finding {
	f.Advice = advice
	return f
}

// NoticeIf returns the finding as a notice if harmless is true. Its type must describe that case in [Type.NoticeIf].
func (f Finding) NoticeIf(harmless bool) Finding {
	f.Urgent = f.Urgent && !harmless
	return f
}

// SeverityOf returns the severity of a finding.
func SeverityOf(f Finding) Severity {
	if f.Urgent {
		return Urgent
	}
	return Notice
}
