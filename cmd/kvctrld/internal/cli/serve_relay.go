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
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/systemd"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/coordinator/agent/relay"
	"github.com/kvctrl/kvctrl/internal/netutil/listenerr"
	"github.com/kvctrl/kvctrl/internal/osutil/dirlock"
)

// newRelay returns the command that runs an event relay next to an MP server.
func newRelay() *cobra.Command {
	var flags relayFlags
	cmd := &cobra.Command{
		Use:   "relay --coordinator URL[,URL...]",
		Short: "buffer an MP server's cache events on disk, like the agent but without scans",
		Long: "Runs next to an MP server until SIGTERM or SIGINT. Set the server's coordinator URL to the relay's " +
			"address, http://127.0.0.1:9300 by default.\n\n" +
			"The relay writes cache events to disk before it acknowledges them, and delivers them in order to any " +
			"available replica. It forwards all other requests to a replica. kvctrld agent does the same, and also " +
			"scans the server's disks.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			o, err := flags.options(cmd)
			if err != nil {
				return configError(err)
			}
			stopOnHangup()
			notifyReady, err := listenThroughSystemd(&o)
			if err != nil {
				return relayExit(err)
			}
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
			notifyReady()
			return relayExit(r.Serve(cmd.Context()))
		},
	}
	flags.add(cmd)
	return cmd
}

// relayFlags are the flags that the relay and the agent share.
type relayFlags struct {
	replicas, keyFiles  []string
	listen, dataDir     string
	maxBytes            int64
	tls                 tlsFiles
	logLevel, logFormat string
}

func (r *relayFlags) add(cmd *cobra.Command) {
	f := cmd.Flags()
	f.SortFlags = false
	f.StringSliceVar(&r.replicas, "coordinator", nil,
		"comma-separated URLs of the replicas' MP port; other replicas are learned from these")
	must(cmd.MarkFlagRequired("coordinator"))
	f.StringVar(&r.listen, "listen", "127.0.0.1:9300", "address to listen on, without TLS")
	f.StringVar(&r.dataDir, "data-dir", "kvctrl-relay", "directory for undelivered events")
	f.Int64Var(&r.maxBytes, "max-bytes", relay.DefaultMaxBytes,
		"maximum compressed size of undelivered events, in bytes. At the limit, new events are rejected, and "+
			"the MP server counts them as dropped")
	f.StringSliceVar(&r.keyFiles, "api-key-file", nil, "file with the MP servers' API key; any other key "+
		"is checked with the cluster (or set LMCACHE_API_KEY_FILE or LMCACHE_API_KEY)")
	r.tls.addFlags(f)
	f.StringVar(&r.logLevel, "log-level", "info", "log level: trace, debug, info, warn or error")
	f.StringVar(&r.logFormat, "log-format", "text", "log format: text or json")
}

// options validates the flags, starts the log, and reads the files that the flags name.
func (r *relayFlags) options(cmd *cobra.Command) (o relay.Options, err error) {
	o = relay.Options{Addr: r.listen, DataDir: r.dataDir, MaxBytes: r.maxBytes}
	if o.Replicas, err = values.Each(values.ParseRESTURL)(r.replicas); err != nil {
		return o, fmt.Errorf("coordinator: %w", err)
	}
	level, err := settings.ParseLogLevel(r.logLevel)
	if err != nil {
		return o, fmt.Errorf("log-level is %w", err)
	}
	format, err := settings.ParseLogFormat(r.logFormat)
	if err != nil {
		return o, fmt.Errorf("log-format is %w", err)
	}
	logger := startLog(cmd, level, format)
	keys, err := settings.APIKeys(r.keyFiles, settings.Environment(os.Environ()))
	if err != nil {
		return o, err
	}
	o.Logger = logger
	o.Key = cmp.Or(keys...)
	o.ReloadTLS, err = r.tls.watch(func(err error) {
		logger.Warn("cannot reload the TLS files; using their previous contents", "error", err)
	})
	return o, err
}

// listenThroughSystemd sets o.Listener if systemd can hold it during a restart. It leaves an invalid address to
// relay.New.
func listenThroughSystemd(o *relay.Options) (notifyReady func(), err error) {
	manager := systemd.FromEnvironment()
	if listenerr.IsAddress(o.Addr) {
		o.Listener, err = manager.Listen(o.Addr, func(err error) {
			o.Logger.Warn("systemd does not hold the socket, so a restart may lose cache events", "error", err)
		})
	}
	notifyReady = func() {
		if err := manager.Ready(); err != nil {
			o.Logger.Warn("cannot report the start to systemd", "error", err)
		}
	}
	return notifyReady, listenerr.Explain(err, "stop the process that uses the port, or change --listen")
}

// relayExit wraps an error of the relay with the exit code that a replica would use.
func relayExit(err error) error {
	isLocked := errors.As(err, new(*dirlock.HeldError))
	isDenied := errors.Is(err, os.ErrPermission) && !app.CannotListen(err)
	if isLocked || isDenied {
		return &exitError{code: exitDataDir, err: err}
	}
	return withExitCode(err)
}
