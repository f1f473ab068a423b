package trace

import (
	"fmt"
	"testing"
)

func TestConcurrentServers(t *testing.T) {
	// log has a request at every step seconds, from start up to but excluding end.
	type log struct{ start, end, step int }
	for name, tt := range map[string]struct {
		logs     []log
		requests int // to keep, or 0 for all
		want     int
	}{
		"stable fleet":       {logs: []log{{0, 200, 1}, {3, 198, 1}, {8, 195, 2}}, want: 3},
		"quiet servers":      {logs: []log{{0, 200, 1}, {70, 131, 30}, {100, 101, 1}, {}}, want: 4},
		"replaced":           {logs: []log{{0, 100, 1}, {0, 100, 1}, {100, 200, 1}, {100, 200, 1}}, want: 2},
		"replaced, overlap":  {logs: []log{{0, 105, 1}, {0, 105, 1}, {95, 200, 1}, {95, 200, 1}}, want: 2},
		"replaced, downtime": {logs: []log{{0, 60, 1}, {70, 200, 1}, {0, 120, 1}, {130, 200, 1}}, want: 2},
		"replaced later":     {logs: []log{{0, 100, 1}, {100, 200, 1}}, requests: 50, want: 1},
		"scaled out":         {logs: []log{{0, 200, 1}, {0, 200, 1}, {130, 200, 1}, {130, 200, 1}}, want: 3},
	} {
		t.Run(name, func(t *testing.T) {
			files := map[string]string{}
			var dirs []string
			for i, l := range tt.logs {
				dirs = append(dirs, fmt.Sprint("mp-", i))
				files[dirs[i]+"/"] = ""
				for second := l.start; second < l.end; second += l.step {
					files[dirs[i]+"/lookup_hashes_1.jsonl"] += lookup(second, "m", "0xa")
				}
			}
			inTree(t, files)
			trace, err := ReadFiles(t.Context(), dirs, Format{}, nil)
			if err != nil {
				t.Fatal(err)
			}
			if tt.requests > 0 {
				trace.Requests = trace.Requests[:tt.requests]
			}
			if got := trace.ConcurrentServers(); got != tt.want {
				t.Errorf("got %d servers, want %d", got, tt.want)
			}
		})
	}
}
