// Package systemd keeps a service's listening socket open while it restarts, and reports when it is ready.
//
// The process binds the socket itself, and leaves a copy in systemd's file descriptor store, which passes it to the
// next process. Unlike a socket unit, that needs no second setting for the address, and a stopped service stays
// stopped. The unit needs Type=notify and FileDescriptorStoreMax=1. See sd_notify(3) and sd_listen_fds(3).
package systemd

import (
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	// firstInheritedFD is the descriptor of the first socket that systemd passes.
	firstInheritedFD = 3
	// storedPrefix begins the name of a stored socket. The rest is its configured address.
	storedPrefix = "stored-"
	// notifyTimeout limits each wait for systemd.
	notifyTimeout = 5 * time.Second
)

// Manager is the service manager that has started this process, if any.
type Manager struct {
	notifySocket  string
	inherited     *os.File
	inheritedName string
}

// FromEnvironment takes over what systemd has passed to the process. Call it once.
func FromEnvironment() Manager {
	m := Manager{notifySocket: os.Getenv("NOTIFY_SOCKET")}
	if n, _ := strconv.Atoi(os.Getenv("LISTEN_FDS")); n > 0 && os.Getenv("LISTEN_PID") == strconv.Itoa(os.Getpid()) {
		m.inheritedName, _, _ = strings.Cut(os.Getenv("LISTEN_FDNAMES"), ":")
		m.inherited = os.NewFile(firstInheritedFD, "socket from systemd")
	}
	return m
}

// Listen returns a listener that systemd also holds, or nil without systemd. The socket of a socket unit takes
// precedence over addr. If a new socket cannot be stored, Listen calls warn and still returns it.
func (m Manager) Listen(addr string, warn func(error)) (net.Listener, error) {
	name := storedPrefix + strings.ReplaceAll(addr, ":", "_") // Colons separate the names.
	if m.inherited != nil {
		if m.inheritedName == name || !strings.HasPrefix(m.inheritedName, storedPrefix) {
			defer m.inherited.Close()
			return net.FileListener(m.inherited)
		}
		if err := m.releaseInherited(); err != nil {
			warn(err)
		}
	}
	if m.notifySocket == "" {
		return nil, nil
	}
	listener, err := net.Listen("tcp", addr)
	if err != nil {
		return nil, err
	}
	if err := m.notifyWith("FDSTORE=1\nFDNAME="+name, listener.(*net.TCPListener)); err != nil {
		warn(err)
	}
	return listener, nil
}

// releaseInherited closes the stored socket of another address. It waits until systemd has closed its copy too, because
// the new address may have the same port.
func (m Manager) releaseInherited() error {
	if err := errors.Join(m.inherited.Close(), m.notify("FDSTOREREMOVE=1\nFDNAME="+m.inheritedName, nil)); err != nil {
		return err
	}
	done, barrier, err := os.Pipe()
	if err != nil {
		return err
	}
	defer done.Close()
	err = errors.Join(m.notifyWith("BARRIER=1", barrier), barrier.Close(),
		done.SetReadDeadline(time.Now().Add(notifyTimeout)))
	if err == nil {
		_, _ = done.Read(make([]byte, 1)) // systemd closes the pipe when it has handled the earlier messages.
	}
	return err
}

// Ready lets the units that are ordered after this one start.
func (m Manager) Ready() error { return m.notify("READY=1", nil) }

// notifyWith sends a message together with a file descriptor.
func (m Manager) notifyWith(message string, file syscall.Conn) error {
	raw, err := file.SyscallConn()
	if err != nil {
		return err
	}
	controlErr := raw.Control(func(fd uintptr) { err = m.notify(message, syscall.UnixRights(int(fd))) })
	return errors.Join(controlErr, err)
}

func (m Manager) notify(message string, rights []byte) error {
	if m.notifySocket == "" {
		return nil
	}
	conn, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Net: "unixgram"})
	if err == nil {
		defer conn.Close()
		_ = conn.SetWriteDeadline(time.Now().Add(notifyTimeout))
		_, _, err = conn.WriteMsgUnix([]byte(message), rights, &net.UnixAddr{Net: "unixgram", Name: m.notifySocket})
	}
	if err != nil {
		return fmt.Errorf("notify systemd: %w", err)
	}
	return nil
}
