package e2e

import (
	"fmt"
	"slices"
	"strings"
	"sync"
)

// tally counts the rows of all scenarios for the table at the end.
type tally struct {
	mu         sync.Mutex
	rows       map[string]map[string][2]int // scenario, verdict: rows and passed
	exceptions []string
	notes      []string
}

var verdicts = []string{"contract", "shape", "superset", "defect", "optional"}

func (tl *tally) count(row *row, passed bool) {
	tl.mu.Lock()
	defer tl.mu.Unlock()
	if tl.rows == nil {
		tl.rows = map[string]map[string][2]int{}
	}
	if tl.rows[row.Scenario] == nil {
		tl.rows[row.Scenario] = map[string][2]int{}
	}
	n := tl.rows[row.Scenario][row.Verdict]
	n[0]++
	if passed {
		n[1]++
	}
	tl.rows[row.Scenario][row.Verdict] = n
}

// exception records a row that is compared with its own expectation instead of the recording.
func (tl *tally) exception(row *row, reason string) {
	tl.mu.Lock()
	defer tl.mu.Unlock()
	tl.exceptions = append(tl.exceptions, fmt.Sprintf("%s (%s): %s", row.Name, row.Verdict, reason))
}

// note records a difference in an optional response.
func (tl *tally) note(row *row, difference string) {
	tl.mu.Lock()
	defer tl.mu.Unlock()
	tl.notes = append(tl.notes, fmt.Sprintf("%s: %s", row.Name, difference))
}

func (tl *tally) String() string {
	tl.mu.Lock()
	defer tl.mu.Unlock()
	var b strings.Builder
	line := func(name string, of map[string][2]int) {
		fmt.Fprintf(&b, "%-22s", name)
		for _, v := range verdicts {
			cell := "-"
			if n := of[v]; n[0] > 0 {
				cell = fmt.Sprintf("%d of %d", n[1], n[0])
			}
			fmt.Fprintf(&b, " %12s", cell)
		}
		b.WriteByte('\n')
	}
	fmt.Fprintf(&b, "rows that passed, by verdict\n%-22s", "scenario")
	for _, v := range verdicts {
		fmt.Fprintf(&b, " %12s", v)
	}
	b.WriteByte('\n')
	total := map[string][2]int{}
	scenarios := make([]string, 0, len(tl.rows))
	for s := range tl.rows {
		scenarios = append(scenarios, s)
	}
	slices.Sort(scenarios)
	for _, s := range scenarios {
		line(s, tl.rows[s])
		for v, n := range tl.rows[s] {
			total[v] = [2]int{total[v][0] + n[0], total[v][1] + n[1]}
		}
	}
	line("all", total)
	section := func(title string, lines []string) {
		slices.Sort(lines)
		fmt.Fprintf(&b, "\n%s: %d\n", title, len(lines))
		for _, l := range lines {
			fmt.Fprintf(&b, "  %s\n", l)
		}
	}
	section("exceptions with their own expectation", tl.exceptions)
	section("optional responses that differ", slices.Compact(tl.notes))
	return b.String()
}
