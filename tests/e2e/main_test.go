package e2e

import (
	"flag"
	"fmt"
	"os"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// Nearly every test uses these.
var (
	Eventually = testutil.Eventually
	FreePorts  = testutil.FreePorts
	Poll       = testutil.Poll
)

// The tests spend more time waiting for processes and deadlines than computing.
const parallelTests = "4"

func TestMain(m *testing.M) {
	flag.Parse()
	if err := flag.Set("test.parallel", parallelTests); err != nil {
		fmt.Fprintln(os.Stderr, "test.parallel:", err)
		os.Exit(1)
	}
	os.Exit(Run(m))
}
