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
	for _, tt := range []struct {
		args     []string
		wantCode int
		wantText string
	}{
		{wantCode: exitConfig, wantText: "missing --coordinator"},
		{args: []string{"--coordinator", "ftp://a"}, wantCode: exitConfig, wantText: `"ftp://a", want a URL`},
		{
			args:     []string{"--coordinator", "127.0.0.1:1", "--listen", "9300"},
			wantCode: exitConfig, wantText: `address "9300": want host:port`,
		},
		{
			args:     []string{"--coordinator", "127.0.0.1:1", "--listen", "127.0.0.1:0", "--data-dir", held},
			wantCode: exitDataDir, wantText: "in use by process",
		},
		{
			args:     []string{"--coordinator", "127.0.0.1:1", "--log-level", "loud"},
			wantCode: exitConfig, wantText: `log-level is "loud"`,
		},
	} {
		var stderr bytes.Buffer
		code := runCommandLine(ctx, append([]string{"relay"}, tt.args...), &stderr, &stderr)
		if code != tt.wantCode || !strings.Contains(stderr.String(), tt.wantText) {
			t.Errorf("%q: exit code %d, want %d with %q\n%s", tt.args, code, tt.wantCode, tt.wantText, stderr.String())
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
