package e2e

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"syscall"

	"golang.org/x/sys/unix"
)

// sysProcAttr makes the kernel kill a child when the test process ends, for whatever reason. It also does so when the
// thread that started the child ends, so no goroutine of these tests may exit while it is locked to its thread.
func sysProcAttr() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}

// namespaces is the directory in which ip netns keeps named network namespaces.
const namespaces = "/run/netns"

// inNamespace calls f in a network namespace, where the processes and sockets that f creates remain. "" means the
// current one.
func inNamespace(name string, f func() error) error {
	if name == "" {
		return f()
	}
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	original, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return err
	}
	defer original.Close()
	target, err := os.Open(filepath.Join(namespaces, name))
	if err != nil {
		return err
	}
	defer target.Close()
	if err := unix.Setns(int(target.Fd()), unix.CLONE_NEWNET); err != nil {
		return fmt.Errorf("enter network namespace %s: %w", name, err)
	}
	defer func() {
		if err := unix.Setns(int(original.Fd()), unix.CLONE_NEWNET); err != nil {
			panic(fmt.Sprintf("leave network namespace %s: %v", name, err)) // Other tests would run there.
		}
	}()
	return f()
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
