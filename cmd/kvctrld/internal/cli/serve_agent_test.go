package cli

import (
	"bytes"
	"context"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
)

// runAgent runs an agent that stops as soon as it has started.
func runAgent(t *testing.T, args ...string) (code int, output string) {
	ctx, stop := context.WithCancel(t.Context())
	stop()
	var out bytes.Buffer
	return runCommandLine(ctx, append([]string{"agent"}, args...), &out, &out), out.String()
}

func TestAgent_RejectsBadInputAndWritesNothing(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	for _, tt := range []struct {
		variable, value, want string
		code                  int
	}{
		{"KVCTRL_COORDINATOR", "", "missing --coordinator", exitConfig},
		{"KVCTRL_COORDINATOR", "ftp://a", "want a URL", exitConfig},
		{"KVCTRL_LISTEN", "9300", "want host:port", exitConfig},
		{"KVCTRL_LISTEN", "127.0.0.1:99999", "want host:port", exitConfig},
		{"KVCTRL_LISTEN", taken.Addr().String(), "address already in use", exitAddress},
		{"KVCTRL_METRICS_LISTEN", "9310", `metrics address "9310"`, exitConfig},
		{"KVCTRL_METRICS_LISTEN", ":port", `metrics address ":port"`, exitConfig},
		{"KVCTRL_METRICS_LISTEN", taken.Addr().String(), "--metrics-listen", exitAddress},
		{"KVCTRL_SCAN_EVERY", "often", `KVCTRL_SCAN_EVERY is "often"`, exitConfig},
		{"KVCTRL_SCAN_EVERY", "0s", "at least 1s", exitConfig},
		{"KVCTRL_MAX_BYTES", "lots", `KVCTRL_MAX_BYTES is "lots"`, exitConfig},
		{"KVCTRL_CACERT", "/no/such/file", "cannot read the CA file", exitConfig},
		{"KVCTRL_CACERT", "/dev/zero", "larger than 4 MiB", exitConfig},
		{"KVCTRL_LISTEN", "127.0.0.1:1", "points at this process itself", exitConfig},
		{"KVCTRL_API_KEY_FILE", "/no/such/file", "api-key-file", exitConfig},
	} {
		t.Run(tt.variable+"="+tt.value, func(t *testing.T) {
			dataDir := filepath.Join(t.TempDir(), "data")
			t.Setenv("KVCTRL_COORDINATOR", "127.0.0.1:1")
			t.Setenv("KVCTRL_LISTEN", "127.0.0.1:0")
			t.Setenv("KVCTRL_DATA_DIR", dataDir)
			t.Setenv(tt.variable, tt.value)
			if code, output := runAgent(t); code != tt.code || !strings.Contains(output, tt.want) {
				t.Errorf("got exit code %d and:\n%swant %d and %q", code, output, tt.code, tt.want)
			}
			if _, err := os.Stat(dataDir); err == nil {
				t.Error("the data directory was created")
			}
		})
	}
}

func TestAgent_FlagsOverrideTheEnvironment(t *testing.T) {
	t.Setenv("KVCTRL_COORDINATOR", "127.0.0.1:1")
	t.Setenv("KVCTRL_LISTEN", "127.0.0.1:0")
	t.Setenv("KVCTRL_DATA_DIR", t.TempDir())
	t.Setenv("KVCTRL_MAX_BYTES", "2GiB")
	code, output := runAgent(t, "--coordinator", "127.0.0.1:2,127.0.0.1:3")
	if want := `coordinator="http://127.0.0.1:2,http://127.0.0.1:3"`; code != 0 || !strings.Contains(output, want) {
		t.Errorf("got exit code %d and:\n%swant 0 and %s", code, output, want)
	}
}

func TestAgent_WarnsAboutMisspelledVariables(t *testing.T) {
	t.Setenv("KVCTRL_SCAN_EVRY", "secret")
	t.Setenv("KVCTRL_SERVICE_HOST", "10.0.0.1") // Kubernetes sets this.
	code, output := runAgent(t, "--coordinator", "127.0.0.1:1", "--listen", "127.0.0.1:0", "--data-dir", t.TempDir())
	if code != 0 || !strings.Contains(output, "variable=KVCTRL_SCAN_EVRY did_you_mean=KVCTRL_SCAN_EVERY") ||
		strings.Contains(output, "SERVICE_HOST") || strings.Contains(output, "secret") {
		t.Errorf("got exit code %d and:\n%swant 0 and a warning about KVCTRL_SCAN_EVRY", code, output)
	}
}

func TestServe_StartsWithTheVariablesOfAnAgent(t *testing.T) {
	newAgent().Flags().VisitAll(func(f *pflag.Flag) {
		if settings.Serve.FindOption(f.Name) != nil {
			return
		}
		if _, err := settings.Serve.Parse(nil, []string{variableOf(f) + "=1"}); err != nil {
			t.Errorf("--%s: %v", f.Name, err)
		}
	})
}
