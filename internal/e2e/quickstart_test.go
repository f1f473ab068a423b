package e2e

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"
)

// TestQuickStart does what README.md tells newcomers to: it starts what make run starts, types the
// lines of the README and those that make run prints, and ends it. Nothing is left behind.
func TestQuickStart(t *testing.T) {
	t.Parallel()
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	readme, err := os.ReadFile(filepath.Join(root, "README.md"))
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(readme), "\n## Quick start\n")
	section, _, _ = strings.Cut(section, "\n## ")
	blocks := regexp.MustCompile("(?ms)^```sh\n(.*?)^```").FindAllStringSubmatch(section, -1)
	if len(blocks) != 2 || !strings.HasPrefix(blocks[0][1], "make run ") {
		t.Fatalf("want make run, and then lines to type, in:\n%s", section)
	}

	dir, temporary := t.TempDir(), t.TempDir()
	if err := os.Mkdir(filepath.Join(dir, "bin"), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink(Binary(t), filepath.Join(dir, "bin", "kvctrld")); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
	defer cancel()
	// command starts one in a group of its own, with which it ends.
	command := func(name string, args ...string) *exec.Cmd {
		cmd := exec.CommandContext(ctx, name, args...)
		cmd.Dir, cmd.Env, cmd.Stderr = dir, append(plainEnvironment(), "TMPDIR="+temporary), t.Output()
		cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
		return cmd
	}

	// Other tests and other people use 127.0.0.1.
	run := command(filepath.Join(root, "scripts", "run.sh"),
		fmt.Sprintf("127.%d.%d", 1+os.Getpid()%250, 1+os.Getpid()/250%250))
	out, err := run.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := run.Start(); err != nil {
		t.Fatal(err)
	}
	var page, printed string
	for lines := bufio.NewScanner(out); lines.Scan() && !strings.HasPrefix(lines.Text(), "Ctrl-C"); {
		t.Log(lines.Text())
		if m := regexp.MustCompile(`The page is at (http\S+), `).FindStringSubmatch(lines.Text()); m != nil {
			page = m[1]
		} else if line, ok := strings.CutPrefix(lines.Text(), "  "); ok {
			printed += line + "\n"
		}
	}
	// A busy machine may have no leader for a moment: then people type a command again.
	typed := `bin/kvctrld() { for _ in $(seq 60); do if out=$(command bin/kvctrld "$@"); then echo "$out"; return; ` +
		`fi; sleep 1; done; return 1; }` + "\n"
	typed += "export KVCTRL_ADDR=" + page + "\n" + blocks[1][1] + printed
	typed += regexp.MustCompile(`(?m)^.* lookup .*\n`).FindString(printed) // one has failed: ask again
	b, err := command("bash", "-ec", typed).Output()
	if err != nil || page == "" {
		t.Errorf("%v after\n%s\nof\n%s", err, b, typed)
	}
	for what, times := range map[string]int{
		`(?m)^n3 `: 2, `(?m)^mp-0 .* 1024 `: 3, `(?m)^sim-0 .* 1024$`: 3, `copied 1024 tokens`: 1, `not_stored`: 2,
	} {
		if n := len(regexp.MustCompile(what).FindAll(b, -1)); n != times {
			t.Errorf("%d times %s, want %d, in\n%s", n, what, times, b)
		}
	}

	if err := run.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	if err := run.Wait(); err != nil {
		t.Errorf("after SIGTERM: %v", err)
	}
	if err := syscall.Kill(-run.Process.Pid, 0); err != syscall.ESRCH {
		t.Errorf("processes are left: %v", err)
	}
	if left, err := os.ReadDir(temporary); err != nil || len(left) > 0 {
		t.Errorf("files are left: %v %v", left, err)
	}
}
