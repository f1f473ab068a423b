package main

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/coordinator/relay"
	"github.com/kvctrl/kvctrl/internal/app"
	"github.com/kvctrl/kvctrl/internal/dirlock"
)

// newRelay runs next to an MP server, which has its address as coordinator URL.
func newRelay() *cobra.Command {
	var (
		o                  relay.Options
		replicas, keyFiles []string
		security           tlsFiles
		level, format      string
	)
	cmd := &cobra.Command{
		Use:   "relay --coordinator URL[,URL...]",
		Short: "run next to an MP server, so that no event is lost while replicas are away",
		Long: "Runs until SIGTERM or SIGINT next to an MP server of LMCache, " +
			"whose coordinator URL is http://127.0.0.1:9300 then.\n" +
			"Events are on disk before they are answered, and delivered in order to any replica that takes them. " +
			"All other\n" +
			"requests are passed on to a replica that answers.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			var err error
			if o.Replicas, err = each(restURL)(replicas); err != nil {
				return configError(fmt.Errorf("coordinator: %w", err))
			}
			if level, err = logLevel(level); err != nil {
				return configError(fmt.Errorf("log-level is %w", err))
			}
			if format, err = logFormat(format); err != nil {
				return configError(fmt.Errorf("log-format is %w", err))
			}
			keys, err := apiKeys(keyFiles, environment(os.Environ()))
			if err != nil {
				return configError(err)
			}
			o.Key = cmp.Or(keys...)
			if o.TLS, err = security.config(); err != nil {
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
			o.Logger.Info("relaying", "listen", r.Addr(),
				"coordinator", strings.Join(o.Replicas, ","), "data", o.DataDir)
			stopInOrder()
			return relayExit(r.Serve(cmd.Context()))
		},
	}
	f := cmd.Flags()
	f.SortFlags = false
	f.StringSliceVar(&replicas, "coordinator", nil, "URLs of the coordinator's replicas, comma separated")
	must(cmd.MarkFlagRequired("coordinator"))
	f.StringVar(&o.Addr, "listen", "127.0.0.1:9300", "address to listen on; nothing there asks for a key")
	f.StringVar(&o.DataDir, "data-dir", "kvctrl-relay", "directory for events that are not delivered yet")
	f.Int64Var(&o.MaxBytes, "max-bytes", relay.DefaultMaxBytes,
		"most bytes that may wait there, compressed; further events are refused, which MP servers count")
	f.StringSliceVar(&keyFiles, "api-key-file", nil, "file with the API key to deliver events with, "+
		"until the MP server has shown its own. LMCACHE_API_KEY_FILE and LMCACHE_API_KEY work, too")
	security.flags(f)
	f.StringVar(&level, "log-level", "info", "trace, debug, info, warn or error")
	f.StringVar(&format, "log-format", "text", "text or json")
	return cmd
}

// relayExit adds the exit code to an error of the relay. They are those of a replica.
func relayExit(err error) error {
	if errors.As(err, new(*dirlock.HeldError)) || errors.Is(err, os.ErrPermission) && !app.CannotListen(err) {
		return &exitError{code: exitDataDir, err: err}
	}
	return exitOf(err)
}
