package cli

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file finds or starts the cluster for bench trace.

// coordinatorURLs returns the URLs at which the replicas of --addr serve MP servers. It warns about unreachable
// replicas, and fails if none is usable.
func (b *benchOptions) coordinatorURLs(cmd *cobra.Command) ([]string, error) {
	c := &clientCommand{
		Command: cmd, addrList: strings.Join(b.addrs, ","), timeout: probeTimeout, credentialFlags: b.credentialFlags,
	}
	if err := c.connect(); err != nil {
		return nil, err
	}
	for _, probe := range c.failedProbes {
		warnf(cmd, "%s", probe.describeFailure())
	}
	var urls []string
	var errs []error
	for _, target := range c.replicas {
		url, err := c.planeURL(target, replica.Servers)
		if err := errors.Join(target.err, err); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", target.addr, err))
			continue
		}
		urls = append(urls, url)
	}
	if len(urls) == 0 {
		return nil, errors.Join(errs...)
	}
	return urls, nil
}

// withTemporaryReplica runs a single-node cluster in this process, on loopback ports, while use runs.
func withTemporaryReplica(ctx context.Context, use func(addrs []string) error) error {
	dataDir, err := os.MkdirTemp("", "kvctrl-bench-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dataDir)

	var c settings.Config
	command := settings.Coordinator.Bind(&c)
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	command.AddFlags(flags)
	must(flags.Parse([]string{
		"--host=127.0.0.1", "--port=0", "--peer-addr=127.0.0.1:0", "--data-dir=" + dataDir, "--log-format=json",
	}))
	if err := command.Load(&c, flags, nil); err != nil {
		return err
	}
	// The replica outlives an interrupt, because the simulated servers deregister from it.
	replicaCtx, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	address := make(addressListener, 1)
	stopped := make(chan error, 1)
	log := newLogger(c.LogLevel, c.LogFormat, address)
	go func() { stopped <- runReplica(replicaCtx, replicaConfig(c), log) }()
	select {
	case err := <-stopped:
		return fmt.Errorf("start a temporary replica: %w", err)
	case <-ctx.Done():
		err = context.Cause(ctx)
	case addr := <-address:
		err = use([]string{"http://" + addr})
	}
	stop()
	return errors.Join(err, <-stopped)
}

// addressListener takes a replica's JSON log, and receives the address that the replica has bound for MP servers.
type addressListener chan string

func (l addressListener) Write(line []byte) (int, error) {
	var record struct {
		Message     string `json:"@message"`
		Coordinator string `json:"coordinator"`
	}
	if json.Unmarshal(line, &record) == nil && record.Message == "serving" && record.Coordinator != "" {
		l <- record.Coordinator
	}
	return len(line), nil
}
