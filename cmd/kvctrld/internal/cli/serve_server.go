package cli

import (
	"os"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
)

// This file defines kvctrld serve and kvctrld coordinator.

func newServe() *cobra.Command {
	return newServerCommand(settings.Serve, &cobra.Command{
		Use:        "serve [key=value ...]",
		SuggestFor: []string{"start", "run", "server"},
		Short:      "run a replica for in-process engines and, with --coordinator-port, for MP servers",
		Long: "Runs a replica until SIGTERM or SIGINT. Without flags, it forms a single-node cluster.\n" +
			"Every flag is also a key in the YAML file (--config) and an environment variable, such as\n" +
			"KVCTRL_DATA_DIR. The flags, key=value arguments and variables of lmcache_controller work too.",
		Args: cobra.ArbitraryArgs,
	})
}

func newCoordinator() *cobra.Command {
	return newServerCommand(settings.Coordinator, &cobra.Command{
		Use:   "coordinator",
		Short: "run a replica for MP servers only (replaces `lmcache coordinator`)",
		Long: "Runs a replica until SIGTERM or SIGINT. Without flags, it forms a single-node cluster.\n" +
			"Every flag is also a key in the YAML file (--config) and an environment variable, such as\n" +
			"KVCTRL_DATA_DIR. The flags of `lmcache coordinator` work too.",
	})
}

// newServerCommand gives cmd the flags and help of sc, makes it run a replica, and returns it.
func newServerCommand(sc settings.Command, cmd *cobra.Command) *cobra.Command {
	c := new(settings.Config)
	sc = sc.Bind(c)
	sc.AddFlags(cmd.Flags())
	helpAll := setServerHelp(cmd, sc)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if *helpAll {
			return cmd.Help()
		}
		if err := sc.Load(c, cmd.Flags(), os.Environ()); err != nil {
			return configError(err)
		}
		stopOnHangup()
		log := startLog(cmd, c.LogLevel, c.LogFormat)
		return withExitCode(runReplica(cmd.Context(), replicaConfig(*c), log))
	}
	return cmd
}
