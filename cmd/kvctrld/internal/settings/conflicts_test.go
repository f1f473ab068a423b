package settings

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func configFlagFor(t *testing.T, content string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "kvctrl.yaml")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return "--config=" + path
}

func TestLists_CommentEndsAtTheLineBreak(t *testing.T) {
	const want = "--l2-limit 500GiB --l2-limit s3=10TiB"
	for _, value := range []string{
		"|\n  500GiB    # each disk\n  s3=10TiB  # the bucket\n",
		"|\r\n  500GiB # each disk\r\n  s3=10TiB\r\n",
		"|\n  # disks\n  500GiB\n  #\n  #valkey=1GiB\n  s3=10TiB # was s3=1TiB\n",
		"|\n  #\n  500GiB\n  s3=10TiB\n",
		"\n  - '500GiB # each disk'\n  - s3=10TiB\n",
		"\n  - 500GiB # each disk\n  - s3=10TiB\n",
	} {
		got, err := loadCoordinator(t, nil, configFlagFor(t, "l2-limit: "+value))
		if policy := got.Coordinator.Eviction.Policy; err != nil || len(got.Warnings) > 0 || policy.String() != want {
			t.Errorf("%q: got %v, warnings %q and error %v, want %s", value, policy, got.Warnings, err, want)
		}
	}
}

func TestConflicts_AreReported(t *testing.T) {
	for _, tt := range []struct {
		file, variable, args   string
		wantError, wantWarning string
	}{
		{file: "l2-limit: >\n  500GiB # disks\n  s3=10TiB\n", wantError: "a limit inside the comment"},
		{variable: "KVCTRL_L2_LIMIT=500GiB # disks, s3 = 10TiB", wantError: "a limit inside the comment"},
		{file: "join: >\n  a:1 # first\n  b:1\n", wantWarning: "start the block with |"},
		{file: "l2-limit: 500GiB\nl2_limit: s3=10TiB\n", wantError: ":2: l2-limit is also set to another value in"},
		{file: "l2-limit: 500GiB\nl2-limit: s3=10TiB\n", wantError: "already defined"},
		{file: "L2-MAX-IDLE: 30d\nl2-max-idle: 1h\n", wantError: "l2-max-idle is also set"},
		{file: "log-level: info\nlog_level: debug\n", wantWarning: "log-level is also set"},
		{file: "l2-limit: 500GiB\nl2_limit: [500GiB]\n"},
		{args: "--l2-max-idle 30d --l2-max-idle 1h", wantError: `more than once, as "30d" and "1h"`},
		{args: "l2_max_idle=30d l2-max-idle=1h", wantError: "more than once"},
		{args: "--backup-dir /b --backup-keep 100 --backup-keep 2", wantError: "more than once"},
		{args: "--l2-max-idle 1d --l2-max-idle 24h --port 1 --port 2"},
		{args: "--eviction-ratio 0.1 --eviction-ratio 1", wantWarning: "more than once"},
		{file: "l2-max-idle: 30d\n", args: "--l2-max-idle 60d"},
		{file: "l2-limit: [500GiB, s3=10TiB]\n", args: "--l2-limit 600GiB", wantWarning: "its limit for s3"},
		{variable: "KVCTRL_L2_LIMIT=s3=declared", args: "--l2-limit 600GiB", wantWarning: "its limit for s3"},
		{file: "l2-limit: [500GiB, s3=10TiB]\n", args: "l2_limit=600GiB l2_limit=S3=20TiB"},
		{file: "port: 1\n", args: "--config /limits.yaml", wantWarning: "/limits.yaml is ignored"},
	} {
		args := strings.Fields(tt.args)
		if tt.file != "" {
			args = append(args, configFlagFor(t, tt.file))
		}
		got, err := loadCoordinator(t, []string{tt.variable}, args...)
		if (err != nil) != (tt.wantError != "") || !strings.Contains(fmt.Sprint(err), tt.wantError) {
			t.Errorf("%+v: got error %v", tt, err)
		}
		if err != nil {
			continue
		}
		warnings := strings.Join(got.Warnings, "\n")
		if (warnings != "") != (tt.wantWarning != "") || !strings.Contains(warnings, tt.wantWarning) {
			t.Errorf("%+v: got warnings %q", tt, warnings)
		}
	}
}
