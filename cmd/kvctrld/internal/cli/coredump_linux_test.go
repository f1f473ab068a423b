package cli

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
)

func TestCoreDumps_ExcludeMemoryOnlyIfTheyAreForbidden(t *testing.T) {
	const filter, childVariable = "/proc/self/coredump_filter", "TEST_PRINT_COREDUMP_FILTER"
	if os.Getenv(childVariable) != "" { // A hard limit cannot be raised again, so each case has its own process.
		excludeMemoryFromCoreDumps()
		text, err := os.ReadFile(filter)
		fmt.Println(string(text), err)
		return
	}
	for limit, want := range map[string]string{"0": "00000000", "1": "00000033"} {
		setup := "ulimit -c " + limit + " && echo 0x33 >" + filter
		child := exec.Command("sh", "-c", setup+` && exec "$@"`, "sh", os.Args[0], "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), childVariable+"=1")
		t.Run("limit "+limit, func(t *testing.T) {
			if err := exec.Command("sh", "-c", setup).Run(); err != nil {
				t.Skipf("cannot set the limit and the filter: %v", err)
			}
			if got, err := child.Output(); err != nil || !strings.HasPrefix(string(got), want) {
				t.Errorf("got %q and error %v, want the filter %s", got, err, want)
			}
		})
	}
}
