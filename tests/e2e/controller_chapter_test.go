package e2e

import (
	"bytes"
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

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// parseChapterSteps returns a step for each sh block of a page, and for each command in its console blocks. An indented
// line continues a command.
func parseChapterSteps(page string) (steps []readmeStep) {
	for _, block := range regexp.MustCompile("(?s)```(sh|console)\n(.*?)```").FindAllStringSubmatch(page, -1) {
		if block[1] == "sh" {
			steps = append(steps, readmeStep{command: block[2]})
			continue
		}
		for line := range strings.Lines(block[2]) {
			if command, ok := strings.CutPrefix(line, "$ "); ok {
				steps = append(steps, readmeStep{command: command})
			} else if last := &steps[len(steps)-1]; strings.HasPrefix(line, " ") {
				last.command += line
			} else {
				last.output = append(last.output, line)
			}
		}
	}
	return steps
}

// TestControllerChapter runs docs/controller.md as one script, and compares each command's output with the page's. It
// neither waits nor repeats anything, so the page must also work for a reader who pastes whole blocks.
func TestControllerChapter(t *testing.T) {
	t.Parallel()
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	page, err := os.ReadFile(filepath.Join(root, "docs", "controller.md"))
	if err != nil {
		t.Fatal(err)
	}
	// The addresses end in 201 to 204, because TestQuickStart uses the same network.
	hosts := fmt.Sprintf("127.%d.%d.20", 1+os.Getpid()%250, 1+os.Getpid()/250%250)
	steps := parseChapterSteps(strings.ReplaceAll(string(page), "127.0.0.", hosts))
	// sim-2 was connected to the replica that the page kills. A move succeeds only if its destination's events arrive.
	steps = append(steps,
		readmeStep{"kvctrld move sim-1 sim-2 --tokens 0..1023 --addr $N4\n", []string{"moved 1024…"}})
	steps = append(steps, readmeStep{command: "until kvctrld status --strict --addr $N4; do sleep 1; done\n"})

	const separator = "--- end of step ---"
	script := "set -e\ntrap 'set +e; tail -n 5 *.log >&2; kill -9 $(jobs -p); wait' EXIT\n"
	for _, step := range steps {
		script += step.command + "echo '" + separator + "'\n"
	}
	for _, route := range []string{"/lookup", "/move", "/pin", "/clear", "/compress", "/admin/join", "/admin/leave"} {
		if !strings.Contains(script, route) {
			t.Fatalf("got the script\n%s\nwant a request to %s", script, route)
		}
	}

	dir := testutil.MemoryDir(t)
	if err := os.Mkdir(filepath.Join(dir, "bin"), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink(Binary(t), filepath.Join(dir, "bin", "kvctrld")); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	shell := exec.CommandContext(ctx, "bash", "-c", script)
	shell.Dir, shell.Env, shell.Stderr = dir, append(cleanEnv(), "TMPDIR="+dir, "no_proxy=*"), t.Output()
	shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	shell.Cancel = func() error { return syscall.Kill(-shell.Process.Pid, syscall.SIGKILL) }
	rest, shellErr := shell.Output()
	rest = bytes.ReplaceAll(rest, []byte("\r"), nil) // from HTTP headers

	for _, step := range steps {
		output, after, finished := bytes.Cut(rest, []byte(separator))
		if !finished {
			t.Fatalf("%sfailed with %v, and printed\n%s", step.command, shellErr, output)
		}
		if err := step.checkOutput(output); err != nil {
			t.Fatalf("%s%v", step.command, err)
		}
		rest = after
	}
}
