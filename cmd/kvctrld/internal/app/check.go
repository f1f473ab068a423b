package app

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/netutil/pemfile"
	"github.com/kvctrl/kvctrl/internal/routers/publish"
)

// Check validates a configuration and the files that it names. It creates the same components as Run, but binds no
// port and does not open the data directory. The warnings are those that the components would log at startup.
func Check(c Config, discover func(context.Context, string) (cluster.Identity, error)) (warnings []string, err error) {
	var logged strings.Builder
	log := hclog.New(&hclog.LoggerOptions{Level: hclog.Warn, Output: &logged, DisableTime: true})
	p, options := newProcess(c, discover, func(error) {}, log)
	p.dryRun = true
	defer p.close()
	err = errors.Join(options.Validate(), p.addComponents(), c.checkPorts(), c.checkPeerTLS(),
		checkDirectory("data-dir", c.DataDir), checkDirectory("backup-dir", c.Backup.Dir))

	for line := range strings.Lines(logged.String()) {
		_, message, _ := strings.Cut(line, "]") // Drop the level.
		warnings = append(warnings, strings.TrimSpace(message))
	}
	if pair, err := pemfile.LoadKeyPair(c.TLSCert, c.TLSKey); err == nil {
		if now := time.Now(); now.Before(pair.Leaf.NotBefore) || now.After(pair.Leaf.NotAfter) {
			warnings = append(warnings, fmt.Sprintf("tls-cert: %s has expired or is not yet valid", c.TLSCert))
		}
	}
	return warnings, err
}

// CheckAddresses is the part of Check that needs none of the replica's files, so it can run on another machine.
func (c Config) CheckAddresses() error {
	if err := (publish.Options{Connect: c.Routers.Connect}).Validate(); err != nil {
		return fmt.Errorf("kv-events-connect: %w", err)
	}
	return c.checkPorts()
}

// checkPeerTLS returns an error unless the other replicas would accept this replica's certificate now.
func (c Config) checkPeerTLS() error {
	ctx, cancel := context.WithCancel(context.Background())
	cancel() // A replica would wait for a valid certificate.
	err := c.PeerTLS.Await(ctx, new(atomic.Bool), hclog.NewNullLogger())
	if errors.Is(err, context.Canceled) {
		return fmt.Errorf("peer-tls-cert: %s has expired or is not yet valid", c.PeerTLS.Cert)
	}
	return err
}

// listener is an address that a replica binds, with the flag that sets it.
type listener struct{ name, flag, addr string }

// boundAddresses returns the replica's listeners.
func (c Config) boundAddresses() []listener {
	listeners := []listener{
		{name: "the Raft port", flag: "--peer-addr", addr: c.PeerAddr},
		{name: "the port for MP servers", flag: "--coordinator-port", addr: c.Coordinator.Addr},
	}
	if c.Controller {
		add := func(name, flag string, port int) {
			listeners = append(listeners, listener{name, flag, net.JoinHostPort(c.Host, strconv.Itoa(port))})
		}
		add("the REST port", "--port", c.Port)
		add("the reply port", "--monitor-ports reply", c.ReplyPort)
		add("the heartbeat port", "--monitor-ports heartbeat", c.HeartbeatPort)
		for i, port := range c.PullPorts {
			flag := "--monitor-ports pull"
			if i > 0 { // A second pull port comes from LMCache's older flag.
				flag = "--monitor-port"
			}
			add("a pull port", flag, port)
		}
	}
	return listeners
}

// withBusyPorts adds the list of all ports that are in use to the error about the first one, so that a second replica
// on one machine does not fail once for each. The replica's own listeners must be closed.
func (c Config) withBusyPorts(err error) error {
	if !errors.Is(err, syscall.EADDRINUSE) {
		return err
	}
	var busy []string
	for _, l := range c.boundAddresses() {
		_, port, _ := net.SplitHostPort(l.addr)
		if port == "" || port == "0" {
			continue
		}
		if trial, err := net.Listen("tcp", l.addr); err == nil {
			trial.Close()
		} else if errors.Is(err, syscall.EADDRINUSE) {
			busy = append(busy, l.flag+" "+port)
		}
	}
	if len(busy) < 2 {
		return err
	}
	return fmt.Errorf("%w. These ports are all in use: %s. Another replica on this machine needs its own, as in "+
		"--port 9010 --peer-addr 127.0.0.1:9410 --monitor-ports pull=8310,reply=8410,heartbeat=8092",
		err, strings.Join(busy, ", "))
}

// checkPorts returns an error if two of the replica's listeners have the same address.
func (c Config) checkPorts() error {
	listeners := c.boundAddresses()
	isWildcard := func(host string) bool { return host == "" || net.ParseIP(host).IsUnspecified() }
	var errs []error
	for i, a := range listeners {
		hostA, portA, _ := net.SplitHostPort(a.addr)
		for _, b := range listeners[:i] {
			hostB, portB, _ := net.SplitHostPort(b.addr)
			overlaps := hostA == hostB || isWildcard(hostA) || isWildcard(hostB)
			if overlaps && portA == portB && portA != "" && portA != "0" {
				errs = append(errs, fmt.Errorf("%s and %s are both %s", b.name, a.name, portA))
			}
		}
	}
	return errors.Join(errs...)
}

// checkDirectory returns an error if path cannot be a directory. A missing directory is created at startup.
func checkDirectory(setting, path string) error {
	switch info, err := os.Stat(path); {
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, fs.ErrPermission): // The replica may run as another user.
		return nil
	case err != nil:
		return fmt.Errorf("%s: %w", setting, err)
	case !info.IsDir():
		return fmt.Errorf("%s: %s is not a directory", setting, path)
	}
	return nil
}
