package main

import (
	"strings"
	"testing"
	"time"
)

func TestReport(t *testing.T) {
	const passing = `{"Action":"output","Package":"a","Test":"TestA","Output":"noise\n"}
{"Action":"pass","Package":"a","Test":"TestA/case"}
{"Action":"pass","Package":"a","Test":"TestA"}
{"Action":"output","Package":"a","Output":"ok a\n"}
{"Action":"pass","Package":"a"}
`
	for _, tt := range []struct {
		name, input string
		code        int
		want        []string
	}{
		{"pass", passing, 0, []string{"ok a\n", "PASS: 1 Go tests passed, 0 failed, 0 skipped in 1s\n"}},
		{"skip", passing + `{"Action":"output","Package":"b","Test":"TestB","Output":"    b_test.go:7: needs root\n"}
{"Action":"skip","Package":"b","Test":"TestB"}`, 0, []string{"Skipped (needs root):\n  TestB\n", "1 skipped"}},
		{"failure", passing + `{"Action":"output","Package":"b","Test":"TestB","Output":"got 1, want 2\n"}
{"Action":"fail","Package":"b","Test":"TestB"}
{"Action":"fail","Package":"b"}`, 1, []string{"got 1, want 2\n", "Failures:\n  TestB\n", "1 failed"}},
		{"cause of a failure", `{"Action":"output","Package":"b","Test":"TestB","Output":"    b_test.go:7: timed out\n"}
{"Action":"output","Package":"b","Test":"TestB","Output":"        a long log\n"}
{"Action":"fail","Package":"b","Test":"TestB"}`, 1, []string{"Failures:\n  TestB\n    b_test.go:7: timed out\n\n"}},
		{"crash", passing + `{"Action":"output","Package":"b","Test":"TestB","Output":"panic: boom\n"}
{"Action":"fail","Package":"b"}`, 1, []string{"panic: boom\n", "FAIL: "}},
		{"build error", passing + `{"Action":"build-output","Output":"undefined: x\n"}
{"Action":"fail","Package":"b"}`, 1, []string{"undefined: x\n"}},
		{"other command", passing + "x.go\nFAILED: gofmt", 1, []string{"x.go\n", "Failures:\n  gofmt\n"}},
		{"no tests", "", 1, []string{"no test has run"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var out strings.Builder
			r := newReport(&out)
			for line := range strings.SplitSeq(tt.input, "\n") {
				r.add(line)
			}
			if code := r.finish(time.Second); code != tt.code {
				t.Errorf("got exit code %d, want %d", code, tt.code)
			}
			got := out.String()
			for _, want := range tt.want {
				if !strings.Contains(got, want) {
					t.Errorf("got\n%s\nwant it to contain %q", got, want)
				}
			}
			if strings.Contains(got, "noise") {
				t.Errorf("got\n%s\nwant no output of a passing test", got)
			}
		})
	}
}
