package main

import (
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"
)

// failedStep begins a line in which scripts/test.sh names a command that has failed.
const failedStep = "FAILED: "

var logMessage = regexp.MustCompile(`^\s+\S+\.go:\d+: (.*)`)

// event is a line of go test -json. Test is empty if it concerns the whole package.
type event struct {
	Action, Package, Test, Output string
}

type report struct {
	out      io.Writer
	output   map[string]map[string][]string // by package and test, until the test has passed
	counts   map[string]int                 // top-level tests by result
	skipped  map[string][]string            // tests by reason
	failures []string
}

func newReport(out io.Writer) *report {
	return &report{out: out, output: map[string]map[string][]string{}, counts: map[string]int{},
		skipped: map[string][]string{}}
}

func (r *report) add(line string) {
	var e event
	if err := json.Unmarshal([]byte(line), &e); err != nil || e.Action == "" {
		if step, ok := strings.CutPrefix(line, failedStep); ok {
			r.failures = append(r.failures, step)
		}
		fmt.Fprintln(r.out, line)
		return
	}
	switch e.Action {
	case "build-output":
		fmt.Fprint(r.out, e.Output)
	case "output":
		if r.output[e.Package] == nil {
			r.output[e.Package] = map[string][]string{}
		}
		if !strings.HasPrefix(e.Output, "=== ") {
			r.output[e.Package][e.Test] = append(r.output[e.Package][e.Test], e.Output)
		}
	case "pass", "fail", "skip":
		if e.Test == "" {
			r.endPackage(e)
		} else {
			r.endTest(e)
		}
	}
}

func (r *report) endTest(e event) {
	if !strings.Contains(e.Test, "/") {
		r.counts[e.Action]++
	}
	switch e.Action {
	case "fail":
		r.failures = append(r.failures, e.Test+headlines(r.output[e.Package][e.Test]))
		return // Its output is printed with the package's result.
	case "skip":
		reason := skipReason(r.output[e.Package][e.Test])
		r.skipped[reason] = append(r.skipped[reason], e.Test)
	}
	delete(r.output[e.Package], e.Test)
}

func (r *report) endPackage(e event) {
	tests := r.output[e.Package]
	result := tests[""]
	delete(tests, "")
	delete(r.output, e.Package)
	if e.Action == "fail" {
		r.failures = append(r.failures, e.Package)
		// The remaining tests failed, or were running when the process ended.
		for _, test := range slices.Sorted(maps.Keys(tests)) {
			fmt.Fprint(r.out, strings.Join(tests[test], ""))
		}
		fmt.Fprint(r.out, strings.Join(result, ""))
	} else if len(result) > 0 {
		fmt.Fprint(r.out, result[len(result)-1])
	}
}

// skipReason returns the first line of a test's last log message.
func skipReason(output []string) string {
	for _, line := range slices.Backward(output) {
		if match := logMessage.FindStringSubmatch(line); match != nil {
			return match[1]
		}
	}
	return "no reason given"
}

// headlines returns the first line of each of a test's last log messages. The summary repeats them, because the logs of
// replicas can push the cause of a failure out of a CI service's excerpt.
func headlines(output []string) string {
	const maxMessages = 8
	var lines []string
	for _, line := range output {
		if logMessage.MatchString(line) {
			lines = append(lines, fmt.Sprintf("\n    %.300s", strings.TrimSpace(line)))
		}
	}
	return strings.Join(lines[max(len(lines)-maxMessages, 0):], "")
}

func (r *report) printProgress(elapsed time.Duration) {
	activity := "compiling"
	if running := slices.Sorted(maps.Keys(r.output)); len(running) > 0 {
		activity = "testing " + strings.ReplaceAll(strings.Join(running, ", "), "github.com/kvctrl/kvctrl/", "")
	}
	fmt.Fprintf(r.out, "...\t%s: %d tests passed; %s\n", elapsed.Round(time.Second), r.counts["pass"], activity)
}

// finish prints the summary and returns the exit code.
func (r *report) finish(elapsed time.Duration) int {
	for _, reason := range slices.Sorted(maps.Keys(r.skipped)) {
		fmt.Fprintf(r.out, "\nSkipped (%s):\n  %s\n", reason, strings.Join(r.skipped[reason], "\n  "))
	}
	if len(r.counts) == 0 {
		r.failures = append(r.failures, "no test has run")
	}
	verdict := "PASS"
	code := 0
	if len(r.failures) > 0 {
		verdict = "FAIL"
		code = 1
		fmt.Fprintf(r.out, "\nFailures:\n  %s\n", strings.Join(r.failures, "\n  "))
	}
	fmt.Fprintf(r.out, "\n%s: %d Go tests passed, %d failed, %d skipped in %s\n",
		verdict, r.counts["pass"], r.counts["fail"], r.counts["skip"], elapsed.Round(time.Second))
	return code
}
