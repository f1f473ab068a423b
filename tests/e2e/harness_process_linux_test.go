package e2e

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"syscall"

	"golang.org/x/sys/unix"
)

// sysProcAttr makes the kernel kill the replica when the test process ends, for whatever
// reason. The signal depends on the thread that started the replica: see process.run.
func sysProcAttr() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}

// namespaces is the directory in which ip netns keeps named network namespaces.
const namespaces = "/run/netns"

// enterNamespace moves the calling thread, which must be locked, into a network namespace.
// Processes that it starts from now on run there. "" means the current one.
func enterNamespace(name string) error {
	if name == "" {
		return nil
	}
	f, err := os.Open(filepath.Join(namespaces, name))
	if err != nil {
		return err
	}
	defer f.Close()
	if err := unix.Setns(int(f.Fd()), unix.CLONE_NEWNET); err != nil {
		return fmt.Errorf("enter network namespace %s: %w", name, err)
	}
	return nil
}

// isStopped reports whether all threads of a process are stopped.
func isStopped(pid int) (bool, error) {
	threads, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", pid))
	if err != nil {
		return false, err
	}
	if len(threads) == 0 {
		return false, fmt.Errorf("there is no process %d", pid)
	}
	for _, path := range threads {
		stat, err := os.ReadFile(path)
		if err != nil {
			return false, err
		}
		// pid (name) state ...; the name may contain any character
		if !bytes.HasPrefix(stat[bytes.LastIndexByte(stat, ')'):], []byte(") T")) {
			return false, nil
		}
	}
	return true, nil
}
