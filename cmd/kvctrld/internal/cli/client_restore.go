package cli

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/backup"
)

// This file has the restore command.

// newRestore returns the restore command, which works offline with --data-dir, or on a running cluster with --replace.
func newRestore() *clientCommand {
	var dir cluster.NewDir
	var clusterID string
	c := newClientCommand("restore FILE", "start a new cluster from a backup, or replace a running cluster's state",
		func(c *clientCommand, args []string) error {
			switch {
			case (dir.Path == "") == (clusterID == ""):
				return usageErrorf("pass either --data-dir to start a new cluster, or --replace with the ID of a " +
					"running cluster (kvctrld status shows it)")
			case dir.Path != "":
				warnIgnored(c.Command, "--data-dir restores offline and contacts no replica",
					"addr", "timeout", "cacert", "cert", "key", "token-file")
				return c.restoreToDataDir(args[0], dir)
			}
			warnIgnored(c.Command, "replicas keep their IDs with --replace", "node-id")
			return c.replaceClusterState(args[0], clusterID)
		})
	c.SuggestFor = []string{"load", "import", "recover"}
	c.Long = "With --data-dir, restores the backup into an empty data directory. Start one replica on that " +
		"directory, then start the others with empty directories and --join. They form a new cluster.\n\n" +
		"With --replace, overwrites the state of the running cluster that has the given ID."
	flags := c.Flags()
	flags.Lookup("timeout").Usage = "maximum time without any data transfer before the command fails"
	flags.Lookup("json").Usage = "print the result as JSON"
	flags.StringVar(&dir.Path, "data-dir", "", "empty data directory to restore into")
	flags.StringVar(&dir.NodeID, "node-id", "", "node ID of the restored replica, with --data-dir (default: generated)")
	flags.StringVar(&clusterID, "replace", "", "ID of the running cluster whose state is overwritten on all replicas")
	return c
}

// restoreToDataDir verifies a backup, then creates from it the data directory of a new single-node cluster. It contacts
// no replica.
func (c *clientCommand) restoreToDataDir(file string, dir cluster.NewDir) error {
	report, err := inspectBackup(c.Context(), file)
	if errors.Is(err, os.ErrPermission) {
		return fmt.Errorf("%w; run the command as root, which gives the restored files to the owner of %s",
			err, dir.Path)
	}
	if err != nil {
		return err
	}
	f, err := os.Open(file)
	if err != nil {
		return err
	}
	defer f.Close()
	if _, err := backup.ReadHeader(f); err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	dir.Index = report.Index
	dir.Term = report.Term
	dir.Level = report.FormatLevel
	clusterID, err := dir.Prepare(cancelableReader{ctx: c.Context(), file: f})
	if err != nil {
		return withExitCode(err)
	}
	if c.jsonOutput {
		return printJSON(c.OutOrStdout(), map[string]any{
			"data_dir":   dir.Path,
			"cluster_id": clusterID,
			"backup":     report.stateMetadata,
		})
	}
	fmt.Fprintf(c.OutOrStdout(),
		"Prepared %s for the new cluster %s from a backup of cluster %s at index %d, digest %s.\n",
		dir.Path, clusterID, report.ClusterID, report.Index, report.Digest)
	fmt.Fprintf(c.OutOrStdout(),
		"Start a replica with --data-dir %s, then join the others with empty data directories.\n", dir.Path)
	if dir.NodeID == "" {
		fmt.Fprintln(c.OutOrStdout(), "If that replica has a --node-id, the cluster gets another ID when it starts.")
	}
	fmt.Fprintln(c.OutOrStdout(),
		"If the replicas have new addresses, give them to your load balancers, routers and agents, and restart those.")
	return nil
}

// replaceClusterState verifies a backup, then uploads it to overwrite the state of the running cluster with the given
// ID. The upload does not fail over after an unknown outcome, because a second restore would discard newer writes.
func (c *clientCommand) replaceClusterState(file, clusterID string) error {
	f, err := openBackup(file)
	if err != nil {
		return err
	}
	_, err = backup.Check(cancelableReader{ctx: c.Context(), file: f})
	err = errors.Join(err, f.Close())
	if err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	response, err := c.send(restRequest{
		method:   http.MethodPost,
		path:     "/admin/restore?replace=" + url.QueryEscape(clusterID),
		openBody: func() (io.ReadCloser, error) { return os.Open(file) },
	})
	return printResponse(c, response, err, func(w io.Writer, result struct{ Index uint64 }) {
		rowf(w, "restored the backup into cluster %s at log index %d", clusterID, result.Index)
	})
}

// openBackup opens a backup for reading. It rejects pipes and devices, because a backup is read twice: once to verify
// it, and once to use it.
func openBackup(path string) (*os.File, error) {
	info, err := os.Stat(path)
	switch {
	case err == nil && info.IsDir():
		return nil, usageErrorf("%s is a directory: pass a backup file", path)
	case err == nil && !info.Mode().IsRegular(), err != nil && path == "-":
		return nil, usageErrorf("%s is not a regular file: save the backup to a file first, because it is verified in "+
			"full before use", path)
	}
	return os.Open(path)
}
