package cli

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"github.com/kvctrl/kvctrl/cluster/backup"
)

// This file has the backup command.

// newBackup returns the backup command, which downloads the state of a running cluster.
func newBackup() *clientCommand {
	c := newClientCommand("backup FILE", "save the cluster's state to a file, or to standard output with -",
		func(c *clientCommand, args []string) error { return c.backupTo(args[0]) })
	c.SuggestFor = []string{"save", "dump", "export"}
	c.Long = "Saves and verifies the state of a running cluster, for both in-process engines and MP servers. FILE is " +
		"created atomically when the backup is complete.\n\n" +
		"If FILE is -, a pipe or a device, the backup is streamed. A streamed backup is complete only if the exit " +
		"code is 0."
	c.Flags().Lookup("timeout").Usage = "maximum time without any data transfer before the command fails"
	c.Flags().Lookup("json").Usage = "print the backup's summary as JSON (to standard error if FILE is -)"
	return c.withYesFlag()
}

// backupTo writes a backup to path. Standard output ("-"), pipes and devices receive a stream. A regular file is
// replaced atomically, after a confirmation if it exists.
func (c *clientCommand) backupTo(path string) error {
	stream := cancelableWriter{
		ctx:     c.Context(),
		timeout: c.idleTimeout(),
		name:    "standard output",
		dest:    unescaped(c.OutOrStdout()),
	}
	stdoutInfo, _ := os.Stdout.Stat()
	info, statErr := os.Stat(path)
	switch {
	case path == "-" || os.SameFile(info, stdoutInfo):
		return c.streamBackup(stream, c.ErrOrStderr())
	case statErr != nil:
		// A dangling link may point to a disk that is not mounted, and must not be replaced.
		if linkTarget, err := os.Readlink(path); err == nil {
			return usageErrorf("%s is a symbolic link to %s, which does not exist", path, linkTarget)
		}
	case info.IsDir():
		return usageErrorf("%s is a directory: pass a file name, such as %s",
			path, filepath.Join(path, "kvctrl.backup"))
	case !info.Mode().IsRegular(): // An atomic rename would replace the pipe or device with a regular file.
		stream.name = path
		file, err := stream.open()
		if err != nil {
			return err
		}
		stream.dest = file
		streamErr := c.streamBackup(stream, c.OutOrStdout())
		return errors.Join(streamErr, file.Close())
	default:
		modified := info.ModTime().Format(time.DateTime)
		if err := c.confirm("%s (modified %s) will be overwritten", path, modified); err != nil {
			return err
		}
	}
	return c.saveBackup(path)
}

// saveBackup downloads and verifies a backup, writes it atomically to a regular file, and prints its summary. If path
// is a symbolic link, the link's target is replaced.
func (c *clientCommand) saveBackup(path string) error {
	if resolved, err := filepath.EvalSymlinks(path); err == nil {
		path = resolved
	} else if _, err := os.Stat(filepath.Dir(path)); err != nil {
		return err
	}
	var contents backup.Contents
	_, err := c.send(restRequest{
		method:     http.MethodGet,
		path:       "/admin/backup",
		idempotent: true,
		isRead:     true,
		readResponse: func(body io.Reader) (err error) {
			contents, err = backup.Save(path, body)
			return err
		},
	})
	if err != nil {
		return err
	}
	if c.jsonOutput {
		return printJSON(c.OutOrStdout(), summarizeBackup(contents))
	}
	return printTable(c.Command, summarizeBackup(contents).print)
}

// streamBackup copies a backup to dest and verifies it on the way. With --json, the backup's summary goes to jsonOut.
// The download does not fail over once it has started, because dest would receive a second backup after the partial
// first one.
func (c *clientCommand) streamBackup(dest cancelableWriter, jsonOut io.Writer) error {
	var contents backup.Contents
	_, err := c.send(restRequest{
		method: http.MethodGet,
		path:   "/admin/backup",
		readResponse: func(body io.Reader) (err error) {
			contents, err = backup.Copy(dest, body)
			return err
		},
	})
	if err != nil {
		return err
	}
	if c.jsonOutput {
		return printJSON(jsonOut, summarizeBackup(contents))
	}
	fmt.Fprintf(c.ErrOrStderr(), "kvctrld: backup of cluster %s at index %d, digest %s\n",
		contents.ClusterID, contents.Index, contents.Digest)
	return nil
}

// stateMetadata identifies the replicated state in a backup or a data directory: its origin and its log position.
type stateMetadata struct {
	ClusterID   string     `json:"cluster_id"`
	NodeID      string     `json:"node_id"`           // the replica that wrote the state
	Created     *time.Time `json:"made,omitempty"`    // creation time of a backup; nil for a data directory
	Version     string     `json:"version,omitempty"` // kvctrld version that wrote a backup; "" for a data directory
	Bytes       int64      `json:"bytes"`             // size of the backup, or of the directory's newest snapshot
	Index       uint64     `json:"index"`             // Raft index of the last applied entry
	Term        uint64     `json:"term"`              // Raft term of the last applied entry
	FormatLevel int        `json:"format_level"`
	Digest      string     `json:"digest"` // hash of the state at Index
}

// backupSummary is the output of the backup command. It is computed without loading the state into memory.
type backupSummary struct {
	stateMetadata
	Members int    `json:"members"`           // number of replicas
	Workers int    `json:"workers"`           // number of workers of in-process engines
	Chunks  uint64 `json:"chunks"`            // number of chunks of in-process engines
	MPBytes int64  `json:"coordinator_bytes"` // encoded size of the coordinator's state
}

// summarizeBackup converts the result of verifying a backup to the output of the backup command.
func summarizeBackup(contents backup.Contents) backupSummary {
	const coordinatorPlaneID = 1
	return backupSummary{
		ClusterID:   contents.ClusterID,
		NodeID:      contents.NodeID,
		Created:     &contents.Made,
		Version:     contents.Version,
		Bytes:       contents.Size,
		Index:       contents.Index,
		Term:        contents.Term,
		FormatLevel: contents.Level,
		Digest:      contents.Digest.String(),
		Members:     len(contents.State.Members),
		Workers:     len(contents.State.Workers),
		Chunks:      contents.Keys,
		MPBytes:     contents.Planes[coordinatorPlaneID],
	}
}

// print writes the summary as a table with one row.
func (s backupSummary) print(w io.Writer) {
	if s.MPBytes == 0 {
		row(w, "CLUSTER", "INDEX", "FORMAT LEVEL", "WORKERS", "ENGINE CHUNKS", "DIGEST")
		row(w, s.ClusterID, s.Index, s.FormatLevel, s.Workers, s.Chunks, s.Digest)
		return
	}
	row(w, "CLUSTER", "INDEX", "FORMAT LEVEL", "WORKERS", "ENGINE CHUNKS", "MP STATE", "DIGEST")
	row(w, s.ClusterID, s.Index, s.FormatLevel, s.Workers, s.Chunks, fmt.Sprintf("%d bytes", s.MPBytes), s.Digest)
}
