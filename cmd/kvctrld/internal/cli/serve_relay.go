package cli

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/app"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/coordinator/relay"
	"github.com/kvctrl/kvctrl/internal/osutil/dirlock"
)

// newRelay returns the command that runs an event relay next to an MP server.
func newRelay() *cobra.Command {
	var (
		o                  relay.Options
		replicas, keyFiles []string
		security           tlsFiles
		level, format      string
	)
	cmd := &cobra.Command{
		Use:   "relay --coordinator URL[,URL...]",
		Short: "buffer an MP server's cache events on disk to prevent loss during a failover",
		Long: "Runs next to an MP server until SIGTERM or SIGINT. Set the server's coordinator URL to the relay's " +
			"address, http://127.0.0.1:9300 by default.\n\n" +
			"The relay writes cache events to disk before it acknowledges them, and delivers them in order to any " +
			"available replica. It forwards all other requests to a replica.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			var err error
			if o.Replicas, err = values.Each(values.ParseRESTURL)(replicas); err != nil {
				return configError(fmt.Errorf("coordinator: %w", err))
			}
			if level, err = settings.ParseLogLevel(level); err != nil {
				return configError(fmt.Errorf("log-level is %w", err))
			}
			if format, err = settings.ParseLogFormat(format); err != nil {
				return configError(fmt.Errorf("log-format is %w", err))
			}
			keys, err := settings.APIKeys(keyFiles, settings.Environment(os.Environ()))
			if err != nil {
				return configError(err)
			}
			o.Key = cmp.Or(keys...)
			if o.TLS, err = security.loadConfig(); err != nil {
				return configError(err)
			}
			o.Logger = newLogger(level, format, cmd.ErrOrStderr())
			stopOnHangup()
			r, err := relay.New(o)
			if err != nil {
				return configError(err)
			}
			if err := r.Open(); err != nil {
				return relayExit(err)
			}
			o.Logger.Info("relay started", "listen", r.Addr(),
				"coordinator", strings.Join(o.Replicas, ","), "data_dir", o.DataDir)
			enableGracefulShutdown()
			return relayExit(r.Serve(cmd.Context()))
		},
	}
	f := cmd.Flags()
	f.SortFlags = false
	f.StringSliceVar(&replicas, "coordinator", nil, "comma-separated URLs of the replicas' MP port")
	must(cmd.MarkFlagRequired("coordinator"))
	f.StringVar(&o.Addr, "listen", "127.0.0.1:9300",
		"address to listen on; the relay does not authenticate its clients")
	f.StringVar(&o.DataDir, "data-dir", "kvctrl-relay", "directory for undelivered events")
	f.Int64Var(&o.MaxBytes, "max-bytes", relay.DefaultMaxBytes,
		"maximum compressed size of undelivered events, in bytes. At the limit, the relay rejects new events, and "+
			"the MP server counts them as dropped")
	f.StringSliceVar(&keyFiles, "api-key-file", nil, "file with the API key that the relay uses to deliver events "+
		"until it receives a key from the MP server (or set LMCACHE_API_KEY_FILE or LMCACHE_API_KEY)")
	security.addFlags(f)
	f.StringVar(&level, "log-level", "info", "log level: trace, debug, info, warn or error")
	f.StringVar(&format, "log-format", "text", "log format: text or json")
	return cmd
}

// relayExit wraps an error of the relay with the exit code that a replica would use.
func relayExit(err error) error {
	if errors.As(err, new(*dirlock.HeldError)) || errors.Is(err, os.ErrPermission) && !app.CannotListen(err) {
		return &exitError{code: exitDataDir, err: err}
	}
	return withExitCode(err)
}
