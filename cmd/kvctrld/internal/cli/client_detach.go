package cli

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/kvctrl/kvctrl/cluster"
)

// newDetach returns the detach command, which works offline on a copied data directory.
func newDetach() *clientCommand {
	c := newClientCommand("detach DIR", "make a copied data directory an independent cluster",
		func(c *clientCommand, args []string) error {
			warnIgnored(c.Command, "detach works offline and contacts no replica",
				"addr", "timeout", "cacert", "cert", "key", "token-file")
			dir := args[0]
			if err := c.confirm("%s will permanently leave its cluster and become a new one", dir); err != nil {
				return err
			}
			clusterID, err := cluster.Detach(dir)
			if err != nil {
				if _, statErr := os.Stat(dir); errors.Is(statErr, fs.ErrNotExist) {
					err = fmt.Errorf("%w; detach takes a data directory. To remove a replica, run kvctrld leave, "+
						"and for an MP server, kvctrld forget", err)
				}
				return withExitCode(err)
			}
			if c.jsonOutput {
				return printJSON(c.OutOrStdout(), map[string]any{"data_dir": dir, "cluster_id": clusterID})
			}
			fmt.Fprintf(c.OutOrStdout(), "%s now belongs to the new cluster %s.\n", dir, clusterID)
			fmt.Fprintln(c.OutOrStdout(), "Start a replica on it, then join the others with empty data directories.")
			return nil
		})
	c.SuggestFor = []string{"clone", "fork"}
	c.Long = "Gives the data directory of a stopped replica a new cluster ID, and makes the replica the only member. " +
		"Use it on one copy of a cloned cluster. As after a restore, the new cluster sends no requests to the MP " +
		"servers and engines of the original."
	c.Flags().Lookup("json").Usage = "print the result as JSON"
	return c.withYesFlag()
}
