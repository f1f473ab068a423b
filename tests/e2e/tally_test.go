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
	rows       map[string]map[string]rowCount // by scenario, and then by verdict
	exceptions []string
	notes      []string
}

// rowCount is one cell of the table.
type rowCount struct{ passed, total int }

var verdicts = []string{"contract", "shape", "superset", "defect", "optional"}

func (tl *tally) count(row *row, passed bool) {
	tl.mu.Lock()
	defer tl.mu.Unlock()
	if tl.rows == nil {
		tl.rows = map[string]map[string]rowCount{}
	}
	if tl.rows[row.Scenario] == nil {
		tl.rows[row.Scenario] = map[string]rowCount{}
	}
	n := tl.rows[row.Scenario][row.Verdict]
	n.total++
	if passed {
		n.passed++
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
	line := func(name string, counts map[string]rowCount) {
		fmt.Fprintf(&b, "%-22s", name)
		for _, v := range verdicts {
			cell := "-"
			if n := counts[v]; n.total > 0 {
				cell = fmt.Sprintf("%d of %d", n.passed, n.total)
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
	sums := map[string]rowCount{}
	scenarios := make([]string, 0, len(tl.rows))
	for s := range tl.rows {
		scenarios = append(scenarios, s)
	}
	slices.Sort(scenarios)
	for _, s := range scenarios {
		line(s, tl.rows[s])
		for v, n := range tl.rows[s] {
			sums[v] = rowCount{passed: sums[v].passed + n.passed, total: sums[v].total + n.total}
		}
	}
	line("all", sums)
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
