package cli

import (
	"fmt"
	"os"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/app"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
)

// This file has the check-config command.

// newCheckConfig returns the check-config command, which validates the configuration of kvctrld serve. Its subcommand
// does the same for kvctrld coordinator.
func newCheckConfig() *cobra.Command {
	cmd := newCheckCommand(settings.Serve, &cobra.Command{
		Use:        "check-config [key=value ...]",
		SuggestFor: []string{"validate", "verify", "configtest"},
		Short:      "validate the settings of kvctrld serve without starting a replica",
		Long: "Takes the flags, environment variables and config file of kvctrld serve, and validates them and the " +
			"files that they name. It opens no port and writes nothing, so it can run next to a replica.\n\n" +
			"The exit code is 0 if the configuration is valid, and 2 if it is not.",
		Example: "  kvctrld check-config --config /etc/kvctrl/kvctrld.yaml\n\n" +
			"  # In a deployment pipeline: also fail on warnings, such as a setting that was left blank\n" +
			"  kvctrld check-config --strict --config kvctrld.yaml",
		Args: cobra.ArbitraryArgs,
	})
	cmd.AddCommand(newCheckCommand(settings.Coordinator, &cobra.Command{
		Use:     "coordinator",
		Short:   "validate the settings of kvctrld coordinator",
		Long:    "Like kvctrld check-config, but takes the flags of kvctrld coordinator.",
		Example: "  kvctrld check-config coordinator --config /etc/kvctrl/kvctrld.yaml",
	}))
	return cmd
}

// newCheckCommand gives cmd the flags of sc, makes it validate them, and returns it.
func newCheckCommand(sc settings.Command, cmd *cobra.Command) *cobra.Command {
	c := new(replicaConfig)
	sc = sc.Bind((*settings.Config)(c))
	sc.AddFlags(cmd.Flags())
	// The help of the server command describes the settings.
	cmd.Flags().VisitAll(func(f *pflag.Flag) { f.Hidden = f.Name != "config" })
	strict := cmd.Flags().Bool("strict", false, "also exit with code 2 if there is any warning")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		err := sc.Load((*settings.Config)(c), cmd.Flags(), os.Environ())
		if err == nil {
			err = c.prepare()
		}
		if err == nil {
			c.warnOfClosedAddresses(cmd.Context())
			var warnings []string
			warnings, err = app.Check(c.Config, c.discover)
			c.Warnings = append(c.Warnings, warnings...)
		}
		for _, text := range c.Warnings {
			warnf(cmd, "%s", text)
		}
		if policy := c.Coordinator.Eviction.Policy; err == nil && policy != nil {
			for _, line := range l2policy.Describe(*policy) {
				fmt.Fprintln(cmd.OutOrStdout(), "L2 storage:", line)
			}
		}
		if err == nil && c.HostIsPeerHost {
			fmt.Fprintf(cmd.OutOrStdout(), "Authentication is off, so the replica listens only on %s. "+
				"To accept clients on all interfaces, set --host 0.0.0.0 or --auth-file.\n", c.Host)
		}
		switch {
		case err != nil:
			return configError(err)
		case len(c.Warnings) == 0:
			fmt.Fprintln(cmd.OutOrStdout(), "The configuration is valid.")
		case *strict:
			return usageErrorf("the configuration has %s", plural.Count(len(c.Warnings), "warning"))
		default:
			fmt.Fprintf(cmd.OutOrStdout(), "The configuration is valid, with %s.\n",
				plural.Count(len(c.Warnings), "warning"))
		}
		return nil
	}
	return cmd
}
