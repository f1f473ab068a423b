package cli

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net/url"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/internal/sim/loadgen"
)

// This file has the bench command, and the flags and measurements that its subcommands share.

// newBench returns the bench command, which only groups the benchmarks.
func newBench() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "benchmark lookups and cache events against kvctrl or LMCache",
		Long: "Benchmarks a running controller, or a coordinator with the mp- subcommands. The benchmarks use only " +
			"REST and LMCache's protocols, so they also work against LMCache's own controller and coordinator. They " +
			"take the TLS and token settings of the other commands, but ignore KVCTRL_ADDR, so that they never load " +
			"a production cluster by accident. docs/benchmarks.md has the results of a full run (make bench).",
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	cmd.AddCommand(newBenchLookup(), newBenchEvents(), newBenchMPEvents(), newBenchMPLookup(), newBenchTrace())
	return cmd
}

// benchOptions has the flag values that the benchmarks share, and the baseline of their CPU measurement.
type benchOptions struct {
	addrs       []string      // --addr: REST URLs of the replicas
	workerPorts               // --pull and --reply; used only by the controller's benchmarks
	connections int           // --connections: number of HTTP or ZeroMQ connections to all replicas together
	duration    time.Duration // --duration of one measurement
	pids        []int         // --pid: the local processes whose CPU time is measured
	jsonOutput  bool          // --json
	credentialFlags

	// Flags of the lookup benchmarks.
	promptLengths    []int   // --tokens: one measurement per length, in tokens
	promptsPerLength int     // --prompts
	lookupsPerSecond float64 // --rate; 0 for a closed loop

	credentials  loadgen.Credentials // set by loadConnectionFlags
	startCPUTime time.Duration       // CPU time that the processes in pids had used at startMeasurement
}

// addControllerFlags adds the flags of a benchmark for in-process engines: the common flags, --pull and --reply.
func (b *benchOptions) addControllerFlags(cmd *cobra.Command) {
	b.addCommonFlags(cmd, "http://127.0.0.1:9000")
	b.workerPorts.addFlags(cmd.Flags())
}

// addCommonFlags adds --addr, the credentials, --duration, --pid and --json. defaultAddr is the default of --addr.
func (b *benchOptions) addCommonFlags(cmd *cobra.Command, defaultAddr string) {
	f := cmd.Flags()
	f.StringSliceVar(&b.addrs, "addr", []string{defaultAddr}, "comma-separated REST URLs of all replicas")
	b.addCredentialFlags(f)
	f.DurationVar(&b.duration, "duration", 10*time.Second, "duration of the measurement")
	f.IntSliceVar(&b.pids, "pid", nil,
		"comma-separated process IDs of local servers; the output includes the CPU time that these processes use per "+
			"operation")
	f.BoolVar(&b.jsonOutput, "json", false, "print the results as JSON")
}

// validateControllerFlags is like loadConnectionFlags, but also validates --pull, --reply and --connections.
func (b *benchOptions) validateControllerFlags() error {
	return errors.Join(b.loadConnectionFlags(), b.workerPorts.normalize(), checkPositive("connections", b.connections))
}

// loadConnectionFlags rewrites each URL of --addr as scheme://host:port, and loads the credentials.
func (b *benchOptions) loadConnectionFlags() error {
	if len(b.addrs) == 0 {
		return errors.New("--addr is empty")
	}
	for i, addr := range b.addrs {
		baseURL, err := values.ParseRESTURL(addr)
		parsed, _ := url.Parse(baseURL)
		if err != nil || parsed.Port() == "" {
			return fmt.Errorf("address %q: want http://host:port or https://host:port", addr)
		}
		b.addrs[i] = parsed.Scheme + "://" + parsed.Host
	}
	tlsConfig, tlsErr := b.tls.loadConfig()
	token, tokenErr := ownToken(b.tokenFile)
	b.credentials = loadgen.Credentials{TLS: tlsConfig, Token: token}
	return errors.Join(tlsErr, tokenErr)
}

// withTLSAdvice adds advice to the TLS errors of a load generator. It returns other errors unchanged.
func withTLSAdvice(err error) error {
	if err == nil {
		return nil
	}
	if advice := tlsAdvice(err, "--addr", "--cacert", "--cert and --key"); advice != "" {
		return fmt.Errorf("%w\n%s", err, advice)
	}
	return err
}

// startMeasurement records the baseline for cpuMicrosPerOperation. It also enables graceful shutdown, so that an
// interrupted benchmark has time to deregister its simulated instances.
func (b *benchOptions) startMeasurement() (err error) {
	enableGracefulShutdown()
	b.startCPUTime, err = loadgen.CPUTime(b.pids)
	return err
}

// cpuMicrosPerOperation returns the CPU time that the processes of --pid have used since startMeasurement, in
// microseconds, divided by the number of operations. The result is 0 without --pid.
func (b *benchOptions) cpuMicrosPerOperation(operations uint64) (float64, error) {
	cpuTime, err := loadgen.CPUTime(b.pids)
	used := cpuTime - b.startCPUTime
	return float64(used.Microseconds()) / float64(max(operations, 1)), err
}

// randomNamePrefix returns a random prefix for the IDs of simulated instances, so that two runs do not collide.
func randomNamePrefix() string { return fmt.Sprintf("bench-%06x-", rand.Uint32N(1<<24)) }

// checkPositive returns an error that names the flag if its value is less than 1.
func checkPositive(flagName string, value int) error {
	if value < 1 {
		return fmt.Errorf("--%s %d: want at least 1", flagName, value)
	}
	return nil
}
