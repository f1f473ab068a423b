package cli

import (
	"bytes"
	"context"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/osutil/dirlock"
)

func TestRelay_SaysWhatIsWrong(t *testing.T) {
	held := t.TempDir()
	lock, err := dirlock.Acquire(held)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = lock.Release() }()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	for text, c := range map[string]struct {
		args []string
		code int
	}{
		"missing --coordinator": {nil, exitConfig},
		`"ftp://a", want a URL`: {[]string{"--coordinator", "ftp://a"}, exitConfig},
		`address "9300": want host:port`: {[]string{"--coordinator", "127.0.0.1:1", "--listen", "9300"},
			exitConfig},
		"in use by process": {[]string{"--coordinator", "127.0.0.1:1", "--listen", "127.0.0.1:0",
			"--data-dir", held}, exitDataDir},
		"log-level is \"loud\"": {[]string{"--coordinator", "127.0.0.1:1", "--log-level", "loud"},
			exitConfig},
	} {
		var stderr bytes.Buffer
		code := runCommandLine(ctx, append([]string{"relay"}, c.args...), &stderr, &stderr)
		if code != c.code || !strings.Contains(stderr.String(), text) {
			t.Errorf("%q: exit code %d, want %d with %q\n%s", c.args, code, c.code, text, stderr.String())
		}
	}
}

func TestRelay_EndsCleanly(t *testing.T) {
	ctx, end := context.WithCancel(t.Context())
	end()
	var stderr bytes.Buffer
	if code := runCommandLine(ctx,
		[]string{"relay", "--coordinator", "127.0.0.1:1", "--listen", "127.0.0.1:0", "--data-dir", t.TempDir(),
			"--log-level", "INFO", "--log-format", "JSON"}, // as a replica takes them
		&stderr, &stderr); code != 0 || !strings.Contains(stderr.String(), `"relay started"`) {
		t.Errorf("exit code %d\n%s", code, stderr.String())
	}
}
