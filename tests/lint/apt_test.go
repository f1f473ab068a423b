package lint

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// fakeAptGet logs its command, and fails with the next line of the file "errors" unless that line is empty.
const fakeAptGet = `#!/bin/sh
cd "$(dirname "$0")"
echo "$1" >>calls
error=$(sed -n "$(($(wc -l <calls)))p" errors)
[ -z "$error" ] || { echo "$error" >&2; exit 100; }
`

func TestAptInstall(t *testing.T) {
	const (
		locked  = "E: Could not get lock /var/lib/dpkg/lock-frontend. It is held by process 7 (unattended-upgr)"
		unknown = "E: Unable to locate package haproxy"
	)
	for name, tc := range map[string]struct {
		errors        []string
		calls, output string
		sudoRefuses   bool
		code          int
	}{
		"install is locked": {errors: []string{locked, locked}, calls: "install install install", output: "process 7"},
		"update is locked": {errors: []string{unknown, locked}, calls: "install update update install",
			output: "waiting"},
		"another error": {errors: []string{unknown, "", unknown}, calls: "install update install", output: unknown,
			code: 1},
		"sudo refuses": {sudoRefuses: true, output: "not in the sudoers file", code: 3},
	} {
		t.Run(name, func(t *testing.T) {
			dir, sudo := t.TempDir(), `exec "$@"`
			if tc.sudoRefuses {
				sudo = "echo user is not in the sudoers file >&2; exit 1"
			}
			for name, text := range map[string]string{"apt-get": fakeAptGet, "errors": strings.Join(tc.errors, "\n"),
				"sudo": "#!/bin/sh\n" + sudo, "id": "#!/bin/sh\necho 1000", "sleep": "#!/bin/sh\n"} {
				if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o700); err != nil {
					t.Fatal(err)
				}
			}
			for _, script := range []string{"apt-install.sh", "apt-get.sh"} { // Makes them inputs of the test cache.
				if _, err := os.Stat("../../scripts/" + script); err != nil {
					t.Fatal(err)
				}
			}
			cmd := exec.Command("../../scripts/apt-install.sh", "a test", "haproxy")
			cmd.Env = append(os.Environ(), "PATH="+dir+":"+os.Getenv("PATH"))
			output, err := cmd.CombinedOutput()
			if cmd.ProcessState.ExitCode() != tc.code || !strings.Contains(string(output), tc.output) {
				t.Errorf("got error %v and output %q, want exit code %d and %q", err, output, tc.code, tc.output)
			}
			calls, _ := os.ReadFile(filepath.Join(dir, "calls"))
			if got := strings.Join(strings.Fields(string(calls)), " "); got != tc.calls {
				t.Errorf("got the calls %q, want %q", got, tc.calls)
			}
		})
	}
}
