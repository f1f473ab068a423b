//go:build !linux

package e2e

import (
	"fmt"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
)

// sysProcAttr keeps signals from the terminal away from the replica. The test's cleanup must
// kill it.
func sysProcAttr() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }

// inNamespace supports only the current network namespace.
func inNamespace(name string, f func() error) error {
	if name != "" {
		return fmt.Errorf("network namespace %s: supported only on Linux", name)
	}
	return f()
}

// isStopped reports whether a process is stopped.
func isStopped(pid int) (bool, error) {
	out, err := exec.Command("ps", "-o", "state=", "-p", strconv.Itoa(pid)).Output()
	if err != nil {
		return false, fmt.Errorf("state of process %d: %w", pid, err)
	}
	return strings.HasPrefix(strings.TrimSpace(string(out)), "T"), nil
}
