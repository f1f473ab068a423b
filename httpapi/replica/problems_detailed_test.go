package replica

import (
	"reflect"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

func TestDetailedProblems_NameEverySubjectOnceAndKeepTheWording(t *testing.T) {
	closedPort := func(p *Problems, names ...string) {
		for _, name := range names {
			p.AddFinding(problem.Finding{Kind: "MP server", Name: name, Urgent: true,
				Code: "closed", Detail: "port of " + name, Advice: "restart NAME"})
		}
	}
	// The second replica reports nothing new. The third adds server c and a full disk.
	var own, second, third Problems
	own.Add(problem.Problem{Code: "notice", Detail: "a notice"})
	closedPort(&own, "a", "b")
	closedPort(&second, "b", "a")
	closedPort(&third, "c")
	third.Add(problem.Problem{Code: "notice", Detail: "a notice"})
	third.Add(problem.Problem{Code: "disk", Detail: "a full disk", Urgent: true})

	type row struct {
		detail        string
		subjectDetail string
		subjects      []subject
	}
	var got []row
	for _, p := range mergeProblems(own.detailed(), []*peerReport[[]detailedProblem]{
		{from: cluster.NodeStatus{NodeID: "n2"}, body: second.detailed()},
		{from: cluster.NodeStatus{NodeID: "n3"}, body: third.detailed()},
	}) {
		got = append(got, row{detail: p.Detail, subjectDetail: p.SubjectDetail, subjects: p.Subjects})
	}
	// A subject has its own detail and advice only where they differ from the problem's.
	want := []row{
		{
			detail:        own.List()[0].Detail,
			subjectDetail: "port of a",
			subjects: []subject{
				{Name: "a", Advice: "restart a"},
				{Name: "b", Detail: "port of b", Advice: "restart b"},
			},
		},
		{
			detail:        "MP server c: port of c (reported by replica n3)",
			subjectDetail: "port of c",
			subjects:      []subject{{Name: "c"}},
		},
		{detail: "a full disk (reported by replica n3)"},
		{detail: "a notice"},
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got  %+v\nwant %+v", got, want)
	}
}
