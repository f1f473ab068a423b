package e2e

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"time"
)

// process is one run of the binary.
type process struct {
	cmd  *exec.Cmd
	done chan struct{} // closed when the process has exited
	err  error         // from Wait; only read it after done
}

// launch starts the binary, in a network namespace if one is named. Its output is appended
// to logPath.
func launch(binary string, args, env []string, logPath, namespace string) (*process, error) {
	log, err := os.OpenFile(logPath, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	cmd := exec.Command(binary, args...)
	cmd.Env, cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = env, log, log, sysProcAttr()
	if err := inNamespace(namespace, cmd.Start); err != nil {
		return nil, fmt.Errorf("start %s: %w", binary, err)
	}
	p := &process{cmd: cmd, done: make(chan struct{})}
	go func() {
		defer close(p.done)
		p.err = cmd.Wait()
	}()
	return p, nil
}

func (p *process) signal(s os.Signal) error {
	if err := p.cmd.Process.Signal(s); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return fmt.Errorf("signal %v to process %d: %w", s, p.cmd.Process.Pid, err)
	}
	return nil
}

// killGroup kills the process and its children.
func (p *process) killGroup() error {
	if p.exited() {
		return nil // its PID may belong to another process by now
	}
	return syscall.Kill(-p.cmd.Process.Pid, syscall.SIGKILL) // see sysProcAttr
}

// awaitStopped waits until the process has stopped after SIGSTOP.
func (p *process) awaitStopped(timeout time.Duration) error {
	return Poll(timeout, func() error {
		if p.exited() {
			return fmt.Errorf("process %d exited instead of stopping", p.cmd.Process.Pid)
		}
		stopped, err := isStopped(p.cmd.Process.Pid)
		if err == nil && !stopped {
			err = fmt.Errorf("process %d is still running", p.cmd.Process.Pid)
		}
		return err
	})
}

// exited reports whether the process has exited.
func (p *process) exited() bool {
	select {
	case <-p.done:
		return true
	default:
		return false
	}
}

// exitCode returns the exit code of a process that has exited, or -1 if a signal killed it.
func (p *process) exitCode() int { return p.cmd.ProcessState.ExitCode() }
