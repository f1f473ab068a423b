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

// defaultParallel replaces the default of -parallel, because the tests mostly wait for processes and deadlines.
const defaultParallel = "8"

func TestMain(m *testing.M) {
	if err := flag.Set("test.parallel", defaultParallel); err != nil {
		fmt.Fprintln(os.Stderr, "test.parallel:", err)
		os.Exit(1)
	}
	flag.Parse()
	os.Exit(Run(m))
}
