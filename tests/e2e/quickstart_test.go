package e2e

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// readmeStep is a command in one of the README's console blocks, and the lines that are printed below it.
type readmeStep struct {
	command string
	output  []string
}

func parseReadmeSteps(readme string) (steps []readmeStep) {
	for _, block := range regexp.MustCompile("(?s)```console\n(.*?)```").FindAllStringSubmatch(readme, -1) {
		for line := range strings.Lines(strings.ReplaceAll(block[1], "\\\n", "")) {
			if command, ok := strings.CutPrefix(line, "$ "); ok {
				steps = append(steps, readmeStep{command: strings.TrimSpace(command)})
			} else {
				last := &steps[len(steps)-1]
				last.output = append(last.output, line)
			}
		}
	}
	return steps
}

// checkOutput returns an error unless the output has every line of the step. An ellipsis stands for any text.
func (s readmeStep) checkOutput(got []byte) error {
	if slices.Contains(s.output, "All is well\n") && regexp.MustCompile(`(?m)^\d+ notice`).Match(got) {
		return fmt.Errorf("got\n%s\nwant no notice", got)
	}
	for _, line := range s.output {
		pattern := strings.ReplaceAll(strings.Join(strings.Fields(regexp.QuoteMeta(line)), " +"), "…", ".*")
		if !regexp.MustCompile("(?m)^" + pattern + "$").Match(got) {
			return fmt.Errorf("got\n%s\nwant the line %q", got, line)
		}
	}
	return nil
}

// TestQuickStart starts what make run starts, runs the README's commands, and compares their output with the README's.
// The README kills n3, and promises that any other replica would do. The cases run one after another, because
// three clusters with real election timers can overload a small machine.
func TestQuickStart(t *testing.T) {
	t.Parallel()
	for i, victim := range []string{"n3", "n1", "n2"} {
		t.Run("kill "+victim, func(t *testing.T) {
			// Others may be using 127.0.0.1.
			runQuickStart(t, fmt.Sprintf("127.%d.%d", 1+os.Getpid()%250, 1+i+os.Getpid()/250%250), victim)
		})
	}
}

// runQuickStart follows the README, but kills the replica victim. It then drains a server, as the first page
// about MP servers does. Only reads are repeated. Stopping make run must leave no process and no file behind.
func runQuickStart(t *testing.T, network, victim string) {
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	var steps []readmeStep
	for _, page := range []string{"README.md", "docs/mp/README.md"} {
		readme, err := os.ReadFile(filepath.Join(root, page))
		if err != nil {
			t.Fatal(err)
		}
		text := strings.NewReplacer("127.0.0.", network+".", "n3", victim).Replace(string(readme))
		steps = append(steps, parseReadmeSteps(text)...)
	}
	for _, want := range []string{"/lookup", "/clear", "kill -9", "move", "drain"} {
		if !slices.ContainsFunc(steps, func(s readmeStep) bool { return strings.Contains(s.command, want) }) {
			t.Fatalf("got the steps %q, want one with %q", steps, want)
		}
	}

	dir, temporary := t.TempDir(), testutil.MemoryDir(t) // A slow disk would add a problem to the status.
	if err := os.Mkdir(filepath.Join(dir, "bin"), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink(Binary(t), filepath.Join(dir, "bin", "kvctrld")); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
	defer cancel()
	// Each command gets its own process group, which is killed as a whole on timeout.
	command := func(name string, args ...string) *exec.Cmd {
		cmd := exec.CommandContext(ctx, name, args...)
		cmd.Dir, cmd.Env, cmd.Stderr = dir, append(cleanEnv(), "TMPDIR="+temporary), t.Output()
		cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
		return cmd
	}

	run := command(filepath.Join(root, "scripts", "run.sh"), network)
	out, err := run.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := run.Start(); err != nil {
		t.Fatal(err)
	}
	for lines := bufio.NewScanner(out); lines.Scan() && !strings.Contains(lines.Text(), "Ctrl-C"); {
		t.Log(lines.Text())
		if strings.HasPrefix(lines.Text(), "  bin/kvctrld ") {
			t.Errorf("make run suggests %q, want only a reference to the README", lines.Text())
		}
	}

	exported := []string{fmt.Sprintf("KVCTRL_ADDR=http://%s.1:9000,http://%[1]s.1:9300", network)} // the default
	shell := func(line string) *exec.Cmd {
		cmd := command("sh", "-c", line)
		cmd.Env = slices.Concat(cmd.Env, []string{"no_proxy=*"}, exported)
		return cmd
	}
	healthy := readmeStep{"bin/kvctrld status --strict", []string{"All is well", "Served hit rate …%…recomputed …%"}}
	drained := readmeStep{"bin/kvctrld lookup --model sim --tokens 0..1023 | grep -v ^mp-0",
		[]string{"mp-… 1024 1024 …"}}
	for _, step := range slices.Concat([]readmeStep{healthy}, steps, []readmeStep{drained}) {
		if variable, ok := strings.CutPrefix(step.command, "export "); ok {
			exported = append(exported, variable)
			continue
		}
		try := func() error {
			output, err := shell(step.command).Output()
			if err != nil {
				return fmt.Errorf("%w, with the output\n%s", err, output)
			}
			return step.checkOutput(output)
		}
		if strings.Contains(step.command, "kvctrld status") || strings.Contains(step.command, "kvctrld lookup") {
			Eventually(t, formTimeout, step.command, try)
		} else if err := try(); err != nil {
			t.Fatalf("%s: %v", step.command, err)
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
