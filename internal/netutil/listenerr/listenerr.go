// Package listenerr adds remedies to the errors of net.Listen, for addresses that users configure.
package listenerr

import (
	"errors"
	"fmt"
	"net"
	"syscall"
)

// IsAddress reports whether addr has the form host:port with a valid port.
func IsAddress(addr string) bool {
	_, port, err := net.SplitHostPort(addr)
	if err == nil {
		_, err = net.LookupPort("tcp", port)
	}
	return err == nil
}

// Explain adds a remedy to an error of net.Listen. taken is the remedy for a port that is in use.
func Explain(err error, taken string) error {
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		return fmt.Errorf("%w: %s", err, taken)
	case Foreign(err):
		return fmt.Errorf("%w: the host is not an address of this machine", err)
	case errors.Is(err, syscall.EACCES):
		return fmt.Errorf("%w: this user may not bind that port: choose one above 1023", err)
	}
	return err
}

// Foreign reports whether a net.Listen failed because its host is no address of this machine: no other port would do.
func Foreign(err error) bool {
	switch errno, _ := errors.AsType[syscall.Errno](err); errno {
	case syscall.EADDRNOTAVAIL, syscall.EAFNOSUPPORT, syscall.EINVAL, syscall.ENODEV: // fe80::1 is invalid
		return true
	}
	return errors.As(err, new(*net.DNSError))
}
