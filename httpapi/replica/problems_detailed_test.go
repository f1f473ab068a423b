package replica

import (
	"fmt"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
)

func TestDetailedProblems_NameEverySubjectOnceAndKeepTheWording(t *testing.T) {
	closedPort := func(p *Problems, names ...string) {
		for _, name := range names {
			p.Of("MP server", name, Problem{Urgent: true,
				Reason: Reason{Code: "closed", Detail: "port of " + name, Advice: "restart NAME"}})
		}
	}
	var own, second, third Problems
	own.Add(Problem{Reason: Reason{Code: "notice", Detail: "a notice"}})
	closedPort(&own, "a", "b")
	closedPort(&second, "b", "a")
	closedPort(&third, "c")
	third.Add(Problem{Reason: Reason{Code: "notice", Detail: "a notice"}})
	third.Add(Problem{Reason: Reason{Code: "disk", Detail: "a full disk"}, Urgent: true})

	var got []string
	for _, p := range mergeProblems(own.detailed(), []*peerReport[[]detailedProblem]{
		{from: cluster.NodeStatus{NodeID: "n2"}, body: second.detailed()},
		{from: cluster.NodeStatus{NodeID: "n3"}, body: third.detailed()},
	}) {
		got = append(got, fmt.Sprint(p.Detail, " ", p.Subjects, p.SubjectDetail))
	}
	want := []string{
		own.List()[0].Detail + " [{a  restart a} {b port of b restart b}]port of a",
		"MP server c: port of c (reported by replica n3) [{c  }]port of c",
		"a full disk (reported by replica n3) []",
		"a notice []",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got  %q\nwant %q", got, want)
	}
}
