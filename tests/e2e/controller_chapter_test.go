package e2e

import (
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

// TestControllerChapter pastes all commands of docs/controller.md.
func TestControllerChapter(t *testing.T) {
	t.Parallel()
	page := readManualPage(t, "docs/controller.md")
	// The addresses end in 201 to 204, because TestQuickStart uses the same network.
	hosts := fmt.Sprintf("127.%d.%d.20", 1+os.Getpid()%250, 1+os.Getpid()/250%250)
	steps := parseChapterSteps(strings.ReplaceAll(page, "127.0.0.", hosts))
	// sim-2 was connected to the replica that the page kills. A move succeeds only if its destination's events arrive.
	steps = append(steps,
		readmeStep{"kvctrld move sim-1 sim-2 --tokens 0..1023 --addr $N4\n", []string{"moved 1024…"}})
	steps = append(steps, readmeStep{command: "until kvctrld status --strict --addr $N4; do sleep 1; done\n"})

	for _, route := range []string{"/lookup", "/move", "/pin", "/clear", "/compress", "/admin/join", "/admin/leave"} {
		if !hasStep(steps, route) {
			t.Fatalf("the page has no request to %s", route)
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
	paste(t, func(script string) *exec.Cmd {
		const cleanUp = "trap 'set +e; tail -n 5 *.log >&2; kill -9 $(jobs -p); wait' EXIT\n"
		shell := exec.CommandContext(ctx, "bash", "-c", cleanUp+script)
		shell.Dir, shell.Env, shell.Stderr = dir, append(cleanEnv(), "TMPDIR="+dir, "no_proxy=*"), t.Output()
		shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		shell.Cancel = func() error { return syscall.Kill(-shell.Process.Pid, syscall.SIGKILL) }
		return shell
	}, steps)
}
