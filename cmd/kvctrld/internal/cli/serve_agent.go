package cli

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"runtime/debug"
	"strings"

	"github.com/hashicorp/go-hclog"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/coordinator/agent"
	"github.com/kvctrl/kvctrl/internal/encoding/suggest"
)

// newAgent returns the command that runs on each GPU node.
func newAgent() *cobra.Command {
	var (
		flags relayFlags
		o     agent.Options
	)
	cmd := &cobra.Command{
		Use:   "agent --coordinator URL[,URL...]",
		Short: "run next to an MP server: deliver its cache events and scan its disks",
		Long: "Runs next to an MP server until SIGTERM or SIGINT. Set the server's coordinator URL to the agent's " +
			"address, http://127.0.0.1:9300 by default.\n\n" +
			"The agent writes cache events to disk, delivers them in order to any available replica, and forwards " +
			"all other requests. It also scans the directories of the server's fs and fs_native adapters: at the " +
			"start, after each restart of the server, when they change, periodically and for purges.\n\n" +
			"Each flag can also be set with a variable: KVCTRL_ and its name in upper case, with underscores.",
		PreRunE: func(cmd *cobra.Command, _ []string) error { return setFlagsFromEnvironment(cmd.Flags()) },
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if o.Relay, err = flags.options(cmd); err != nil {
				return configError(err)
			}
			warnAboutUnknownVariables(cmd.Flags(), o.Relay.Logger)
			stopOnHangup()
			notifyReady, err := listenThroughSystemd(&o.Relay)
			if err != nil {
				return relayExit(err)
			}
			a, err := agent.New(o)
			if err != nil {
				return configError(err)
			}
			if err := a.Open(); err != nil {
				return relayExit(err)
			}
			if os.Getenv("GOGC") == "" {
				defer debug.SetGCPercent(debug.SetGCPercent(scanGCPercent))
			}
			o.Relay.Logger.Info("agent started", "listen", a.Addr(), "coordinator", strings.Join(o.Relay.Replicas, ","),
				"data_dir", o.Relay.DataDir, "metrics_listen", o.MetricsAddr)
			enableGracefulShutdown()
			notifyReady()
			return relayExit(a.Serve(cmd.Context()))
		},
	}
	flags.add(cmd)
	cmd.Flags().DurationVar(&o.ScanInterval, "scan-every", agent.DefaultScanInterval,
		"interval between the scans of a disk")
	cmd.Flags().StringVar(&o.MetricsAddr, "metrics-listen", "",
		"address at which to serve only /metrics and /healthz, such as :9310")
	return cmd
}

// setFlagsFromEnvironment gives each flag that the command line omits the value of its KVCTRL_ variable, unless that is
// empty.
func setFlagsFromEnvironment(flags *pflag.FlagSet) error {
	var errs []error
	flags.VisitAll(func(f *pflag.Flag) {
		name := variableOf(f)
		value := strings.TrimSpace(os.Getenv(name))
		if value == "" || f.Changed || f.Name == "help" || flags.Set(f.Name, value) == nil {
			return
		}
		expected := cmp.Or(values.Types[f.Value.Type()].Expected, "a value for --"+f.Name)
		errs = append(errs, fmt.Errorf("%s is %q, want %s", name, value, expected))
	})
	return errors.Join(errs...)
}

func variableOf(f *pflag.Flag) string {
	return "KVCTRL_" + strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_"))
}

// warnAboutUnknownVariables logs the KVCTRL_ variables that match no flag. They are not errors, because other commands
// may share the environment.
func warnAboutUnknownVariables(flags *pflag.FlagSet, logger hclog.Logger) {
	var known []string
	flags.VisitAll(func(f *pflag.Flag) { known = append(known, variableOf(f)) })
	for _, name := range settings.UnknownVariables(settings.Environment(os.Environ()), known) {
		fields := []any{"variable", name}
		if similar, ok := suggest.Name(name, known); ok && suggest.IsTypo(name, similar) {
			fields = append(fields, "did_you_mean", similar)
		}
		logger.Warn("ignoring an unknown environment variable", fields...)
	}
}
