package cli

import (
	"cmp"
	"context"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/app"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
)

// replicaConfig is a loaded configuration, with the methods that need the REST client of this package.
type replicaConfig settings.Config

// runReplica runs a replica until ctx ends or one of its components fails.
func runReplica(ctx context.Context, c replicaConfig, log hclog.Logger) error {
	c.warnOfClosedAddresses(ctx)
	for _, text := range c.Warnings {
		log.Warn("configuration warning", "detail", text)
	}
	if c.HostIsPeerHost {
		log.Info("authentication is off, so listening only on the host of --peer-addr", "host", c.Host,
			"hint", "to accept clients on all interfaces, set --host 0.0.0.0 or --auth-file")
	}
	if err := c.prepare(); err != nil {
		return configError(err)
	}
	return app.Run(ctx, c.Config, c.discover, enableGracefulShutdown, log)
}

// prepare fills in the fields of app.Config that no setting provides. It returns an error if the files with which the
// replica calls other replicas are invalid.
func (c *replicaConfig) prepare() error {
	c.DataDir = cmp.Or(c.DataDir, settings.DefaultDataDir)
	c.Access.PageNames = settings.Config(*c).PageNames()
	c.TLSServerCA = c.JoinCA
	c.ReplicaClient = c.replicaHTTPClient
	build := currentBuild()
	c.Version, c.Commit = build.version, build.commit
	_, err := c.client()
	return err
}
