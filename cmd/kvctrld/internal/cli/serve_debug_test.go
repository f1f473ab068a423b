package cli

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
)

func TestBothPortsServeProfilesAndBuildInfo(t *testing.T) {
	t.Parallel()
	engines, servers := startRealReplica(t)
	build := currentBuild()
	buildInfo := fmt.Sprintf("kvctrl_build_info{commit=%q,version=%q} 1", build.commit, build.version)
	gzipMagic := []byte{0x1f, 0x8b}
	for _, base := range []string{engines, servers} {
		for path, want := range map[string]string{
			"/debug/pprof":                   "goroutine?debug=1",
			"/debug/pprof/":                  "goroutine?debug=1",
			"/debug/pprof/goroutine?debug=1": "goroutine profile: total",
			"/metrics":                       buildInfo,
		} {
			if got := string(httpGet(t, base+path)); !strings.Contains(got, want) {
				t.Errorf("GET %s: got %.200q, want it to contain %q", base+path, got, want)
			}
		}
		if got := httpGet(t, base+"/debug/pprof/heap"); !bytes.HasPrefix(got, gzipMagic) {
			t.Errorf("GET %s/debug/pprof/heap: got %.20q, want a gzipped profile", base, got)
		}
	}
	if got := httpGet(t, servers+"/debug/pprof/trace?seconds=1"); !bytes.HasPrefix(got, []byte("go 1.")) {
		t.Errorf("got %.20q, want an execution trace", got)
	}
}
