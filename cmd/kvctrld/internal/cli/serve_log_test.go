package cli

import (
	"log"
	"os"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

// The standard logger is global, so this test is not parallel.
func TestStartLog_TakesOverTheStandardLogger(t *testing.T) {
	defer log.SetFlags(log.Flags())
	defer log.SetOutput(os.Stderr)
	var stderr strings.Builder
	cmd := new(cobra.Command)
	cmd.SetErr(&stderr)
	startLog(cmd, "info", "json")
	log.Print("from a library")
	queue, _ := logQueueOf(cmd)
	queue.Flush()
	if want := `{"@level":"warn","@message":"from a library",`; !strings.HasPrefix(stderr.String(), want) {
		t.Errorf("got %q, want a line that begins with %s", stderr.String(), want)
	}
}
