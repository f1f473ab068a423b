package e2e

import (
	"bufio"
	"bytes"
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

func hasStep(steps []readmeStep, text string) bool {
	return slices.ContainsFunc(steps, func(s readmeStep) bool { return strings.Contains(s.command, text) })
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

// paste runs the steps as one script, and compares each one's output with the page's. It neither waits nor repeats
// anything, so a page must also work for a reader who pastes whole blocks.
func paste(t *testing.T, bash func(script string) *exec.Cmd, steps []readmeStep) {
	t.Helper()
	const separator = "--- end of step ---"
	script := "set -e\n"
	for _, step := range steps {
		script += step.command + "\necho '" + separator + "'\n"
	}
	rest, shellErr := bash(script).Output()
	rest = bytes.ReplaceAll(rest, []byte("\r"), nil) // from HTTP headers
	for _, step := range steps {
		output, after, finished := bytes.Cut(rest, []byte(separator))
		if !finished {
			t.Fatalf("%s\nfailed with %v, and printed\n%s", step.command, shellErr, output)
		}
		if err := step.checkOutput(output); err != nil {
			t.Fatalf("%s\n%v", step.command, err)
		}
		rest = after
	}
}

// TestQuickStart starts what make run starts, and pastes the README's commands. The README kills n3, and promises that
// any other replica would do. The cases run one after another, because three clusters with real election timers can
// overload a small machine.
func TestQuickStart(t *testing.T) {
	t.Parallel()
	readme := readManualPage(t, "README.md")
	// The trial with a real engine does not use the demo. make interop-vllm runs it.
	withoutTrial := regexp.MustCompile("(?s)\n## With a real engine\n.*?\n## ").ReplaceAllString(readme, "\n## ")
	for _, block := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllString(withoutTrial, -1) {
		if strings.Contains(block, "127.0.0.") || strings.Contains(block, "bin/") {
			t.Errorf("this block uses the demo, so it must be a console block, which the test runs:\n%s", block)
		}
	}
	for _, want := range []string{"/lookup", "/clear", "kill -9", " move "} {
		if !hasStep(parseReadmeSteps(readme), want) {
			t.Fatalf("the README has no step with %q", want)
		}
	}
	healthy := readmeStep{"bin/kvctrld status --strict", []string{"All is well"}}
	// Others may be using 127.0.0.1.
	network := func(i int) string { return fmt.Sprintf("127.%d.%d", 1+os.Getpid()%250, 1+i+os.Getpid()/250%250) }

	t.Run("kill n3", func(t *testing.T) {
		d := startReadmeDemo(t, network(0))
		d.await(healthy)
		output, err := d.bash("exec 2>&1; bin/kvctrld status && bin/kvctrld lookup --tokens 0..1023").Output()
		if err != nil || regexp.MustCompile(`MP |mp-0|recomputed|:9300`).Match(output) {
			t.Errorf("got %v and\n%s\nwant the controller alone", err, output)
		}
		d.follow(readme)
		d.stop()
	})
	t.Run("kill n1", func(t *testing.T) {
		d := startReadmeDemo(t, network(1))
		d.await(healthy)
		d.follow(strings.ReplaceAll(readme, "n3", "n1"))
		d.stop()
	})
	t.Run("kill n2 and drain an MP server", func(t *testing.T) {
		d := startReadmeDemo(t, network(2), "MP=1")
		d.await(readmeStep{healthy.command, []string{"All is well", "Served hit rate …%…recomputed …%"}})
		d.follow(strings.ReplaceAll(readme, "n3", "n2") + readManualPage(t, "docs/mp/README.md"))
		d.await(readmeStep{"bin/kvctrld lookup --model sim --tokens 0..1023 | grep -v ^mp-0",
			[]string{"mp-… 1024 1024 …"}})
		d.stop()
	})
}

func readManualPage(t *testing.T, name string) string {
	t.Helper()
	page, err := os.ReadFile(filepath.Join("..", "..", name))
	if err != nil {
		t.Fatal(err)
	}
	return string(page)
}

// readmeDemo is a running make run, in a directory that stands for the user's clone.
type readmeDemo struct {
	t                       *testing.T
	ctx                     context.Context
	network, dir, temporary string
	run                     *exec.Cmd
}

// startReadmeDemo starts the demo with some variables, and returns when it is ready.
func startReadmeDemo(t *testing.T, network string, variables ...string) *readmeDemo {
	script, err := filepath.Abs("../../scripts/run.sh")
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
	t.Cleanup(cancel)
	// A slow disk would add a problem to the status.
	d := &readmeDemo{t: t, ctx: ctx, network: network, dir: testutil.MemoryDir(t), temporary: testutil.MemoryDir(t)}
	if err := os.Mkdir(filepath.Join(d.dir, "bin"), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink(Binary(t), filepath.Join(d.dir, "bin", "kvctrld")); err != nil {
		t.Fatal(err)
	}
	d.run = d.command(script, network)
	d.run.Env = slices.Concat(d.run.Env, []string{"MP="}, variables)
	d.killAtEnd(d.run)
	out, err := d.run.StdoutPipe()
	if err == nil {
		err = d.run.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	for lines := bufio.NewScanner(out); lines.Scan() && !strings.Contains(lines.Text(), "Ctrl-C"); {
		t.Log(lines.Text())
		if strings.HasPrefix(lines.Text(), "  bin/kvctrld ") {
			t.Fatalf("make run suggests %q, want only a reference to the README", lines.Text())
		}
	}
	return d
}

// command returns a command with its own process group, which is killed as a whole on timeout.
func (d *readmeDemo) command(name string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(d.ctx, name, args...)
	cmd.Dir, cmd.Env, cmd.Stderr = d.dir, append(cleanEnv(), "TMPDIR="+d.temporary), d.t.Output()
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	return cmd
}

// killAtEnd kills what a command has left in the background, if the test fails before the demo has stopped that.
func (d *readmeDemo) killAtEnd(cmd *exec.Cmd) {
	d.t.Cleanup(func() {
		if d.t.Failed() && cmd.Process != nil {
			_ = cmd.Cancel()
			_ = cmd.Wait()
		}
	})
}

// bash returns a command that runs a script in the user's second terminal.
func (d *readmeDemo) bash(script string) *exec.Cmd {
	cmd := d.command("bash", "-c", script)
	cmd.Env = append(cmd.Env, "no_proxy=*", "KVCTRL_ADDR=http://"+d.network+".1:9000") // in place of the default
	return cmd
}

// follow pastes the console blocks of a page.
func (d *readmeDemo) follow(page string) {
	d.t.Helper()
	paste(d.t, func(script string) *exec.Cmd {
		cmd := d.bash(script)
		d.killAtEnd(cmd)
		return cmd
	}, parseReadmeSteps(strings.ReplaceAll(page, "127.0.0.", d.network+".")))
}

// await repeats a read until it has the output of the step.
func (d *readmeDemo) await(step readmeStep) {
	d.t.Helper()
	Eventually(d.t, formTimeout, step.command, func() error {
		output, err := d.bash(step.command).Output()
		if err != nil {
			return fmt.Errorf("%w, with the output\n%s", err, output)
		}
		return step.checkOutput(output)
	})
}

// stop ends the demo, and checks that it leaves no process and no file behind.
func (d *readmeDemo) stop() {
	t := d.t
	t.Helper()
	if err := d.run.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	if err := d.run.Wait(); err != nil {
		t.Errorf("after SIGTERM: %v", err)
	}
	if err := syscall.Kill(-d.run.Process.Pid, 0); err != syscall.ESRCH {
		t.Errorf("processes are left: %v", err)
	}
	for dir, want := range map[string]int{d.temporary: 0, d.dir: 1, filepath.Join(d.dir, "bin"): 1} {
		if left, err := os.ReadDir(dir); err != nil || len(left) != want {
			t.Errorf("files are left in %s: %v %v", dir, left, err)
		}
	}
}
