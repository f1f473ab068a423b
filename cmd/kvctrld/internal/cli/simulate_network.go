package cli

import (
	"errors"
	"fmt"
	"net"
	"strings"

	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
)

// This file has the network addresses that simulated instances use, in the simulate and bench commands.

// workerPorts has the controller's ZeroMQ addresses, to which simulated workers connect. Both lists have one host:port
// per replica, in the same order.
type workerPorts struct {
	pull  []string // --pull: the ports that receive cache events
	reply []string // --reply: the ports that serve requests, such as registrations
}

// addFlags adds --pull and --reply.
func (p *workerPorts) addFlags(f *pflag.FlagSet) {
	f.StringSliceVar(&p.pull, "pull", []string{"127.0.0.1:8300"},
		"comma-separated addresses of the replicas' ZeroMQ pull ports, which receive cache events")
	f.StringSliceVar(&p.reply, "reply", []string{"127.0.0.1:8400"},
		"comma-separated addresses of the replicas' ZeroMQ reply ports, which serve worker requests, in the same "+
			"order as --pull")
}

// normalize validates the addresses, and removes the prefix tcp://, which LMCache's settings allow.
func (p *workerPorts) normalize() error {
	if len(p.pull) != len(p.reply) || len(p.pull) == 0 {
		return fmt.Errorf("%d --pull and %d --reply addresses: want one of each per replica", len(p.pull), len(p.reply))
	}
	normalizeFlag := func(flagName string, addrs []string) error {
		for i, addr := range addrs {
			hostPort, err := values.ParseHostPort(strings.TrimPrefix(addr, "tcp://"))
			if err != nil {
				return fmt.Errorf("--%s is %w", flagName, err)
			}
			addrs[i] = hostPort
		}
		return nil
	}
	return errors.Join(normalizeFlag("pull", p.pull), normalizeFlag("reply", p.reply))
}

// localIPFor returns the local IP address from which this machine reaches remoteAddr (host:port). LMCache's workers
// determine their address in the same way. No packet is sent.
func localIPFor(remoteAddr string) (string, error) {
	conn, err := net.Dial("udp", remoteAddr)
	if err != nil {
		return "", fmt.Errorf("cannot determine the local address on the route to %s: %w", remoteAddr, err)
	}
	defer conn.Close()
	host, _, err := net.SplitHostPort(conn.LocalAddr().String())
	return host, err
}

// defaultAdvertisedIP returns the default of --ip, which is the local address on the route to remoteAddr.
func defaultAdvertisedIP(remoteAddr string) (string, error) {
	ip, err := localIPFor(remoteAddr)
	if err != nil {
		return "", fmt.Errorf("%w; set the address with --ip", err)
	}
	return ip, nil
}
