package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"
	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/backup"
	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/app"
)

func newBackup() *remote {
	r := newRemote("backup FILE", "save the cluster's state to a file, or to standard output with -",
		func(r *remote, args []string) error {
			file := args[0]
			stdout, _ := os.Stdout.Stat()
			stream := cancelableWriter{ctx: r.Context(), timeout: r.patience(), name: "standard output",
				to: unescaped(r.OutOrStdout())}
			switch was, err := os.Stat(file); {
			case file == "-" || os.SameFile(was, stdout):
				return r.streamBackup(stream, r.ErrOrStderr())
			case err != nil:
				if to, err := os.Readlink(file); err == nil { // perhaps to a disk that is not mounted
					return misuse("%s is a symbolic link to %s, which does not exist", file, to)
				}
			case was.IsDir():
				return misuse("%s is a directory: pass a file name, such as "+
					"%s", file, filepath.Join(file, "kvctrl.backup"))
			case !was.Mode().IsRegular(): // a pipe or a device, which must stay what it is
				stream.name = file
				to, err := stream.open()
				if err != nil {
					return err
				}
				stream.to = to
				return errors.Join(r.streamBackup(stream, r.OutOrStdout()), to.Close())
			default:
				when := was.ModTime().Format(time.DateTime)
				if err := r.confirm("%s (modified %s) will be overwritten", file, when); err != nil {
					return err
				}
			}
			return r.saveBackup(file)
		})
	r.SuggestFor = []string{"save", "dump", "export"}
	r.Long = "Saves and verifies the state of a running cluster, for both in-process engines and MP servers. FILE is " +
		"created atomically when the backup is complete.\n\n" +
		"If FILE is -, a pipe or a device, the backup is streamed. A streamed backup is complete only if the exit " +
		"code is 0."
	r.Flags().Lookup("timeout").Usage = "maximum time without any data transfer before the command fails"
	r.Flags().Lookup("json").Usage = "print the backup's summary as JSON (to standard error if FILE is -)"
	return r.asks()
}

// saveBackup writes a backup to a file, or to the one that a link leads to.
func (r *remote) saveBackup(file string) error {
	if linked, err := filepath.EvalSymlinks(file); err == nil {
		file = linked
	} else if _, err := os.Stat(filepath.Dir(file)); err != nil {
		return err
	}
	var c backup.Contents
	_, err := r.send(request{method: http.MethodGet, path: "/admin/backup", again: true,
		take: func(body io.Reader) (err error) {
			c, err = backup.Save(file, body)
			return err
		}})
	switch {
	case err != nil:
		return err
	case r.json:
		return printJSON(r.OutOrStdout(), summaryOf(c))
	}
	return table(r.Command, summaryOf(c).print)
}

// streamBackup asks one replica only, because a second one's backup would follow what has come of the first.
// With --json, asJSON is told what it holds.
func (r *remote) streamBackup(to cancelableWriter, asJSON io.Writer) error {
	var c backup.Contents
	_, err := r.send(request{method: http.MethodGet, path: "/admin/backup", take: func(body io.Reader) (err error) {
		c, err = backup.Copy(to, body)
		return err
	}})
	switch {
	case err != nil:
		return err
	case r.json:
		return printJSON(asJSON, summaryOf(c))
	}
	fmt.Fprintf(r.ErrOrStderr(), "kvctrld: backup of cluster %s at index %d, digest %s\n",
		c.ClusterID, c.Index, c.Digest)
	return nil
}

// openBackup opens a backup, which has to be a file: it is checked to its end before it is used.
func openBackup(file string) (*os.File, error) {
	switch is, err := os.Stat(file); {
	case err == nil && is.IsDir():
		return nil, misuse("%s is a directory: pass a backup file", file)
	case err == nil && !is.Mode().IsRegular(), err != nil && file == "-":
		return nil, misuse("%s is not a regular file: save the backup to a file first, because it is verified in "+
			"full before use", file)
	}
	return os.Open(file)
}

// source says where a state comes from, and how old it is.
type source struct {
	ClusterID string     `json:"cluster_id"`
	NodeID    string     `json:"node_id"`
	Made      *time.Time `json:"made,omitempty"`    // of a backup
	Version   string     `json:"version,omitempty"` // that made it
	Bytes     int64      `json:"bytes"`             // of a backup, or of the newest snapshot
	Index     uint64     `json:"index"`
	Term      uint64     `json:"term"`
	Level     int        `json:"format_level"`
	Digest    string     `json:"digest"`
}

// summary is what the header and the end of a backup say.
type summary struct {
	source
	Members int    `json:"members"`
	Workers int    `json:"workers"`
	Chunks  uint64 `json:"chunks"`
	MPBytes int64  `json:"coordinator_bytes"`
}

func summaryOf(c backup.Contents) summary {
	from := source{c.ClusterID, c.NodeID, &c.Made, c.Version, c.Size, c.Index, c.Term, c.Level, c.Digest.String()}
	return summary{from, len(c.State.Members), len(c.State.Workers), c.Keys, c.Planes[1]}
}

func (s summary) print(w io.Writer) {
	row(w, "CLUSTER", "INDEX", "FORMAT LEVEL", "WORKERS", "ENGINE CHUNKS", "MP STATE", "DIGEST")
	row(w, s.ClusterID, s.Index, s.Level, s.Workers, s.Chunks, fmt.Sprintf("%d bytes", s.MPBytes), s.Digest)
}

func newRestore() *remote {
	var to cluster.NewDir
	var replace string
	r := newRemote("restore FILE", "start a new cluster from a backup, or replace a running cluster's state",
		func(r *remote, args []string) error {
			switch {
			case (to.Path == "") == (replace == ""):
				return misuse("pass either --data-dir to start a new cluster, or --replace with the ID of a running " +
					"cluster (kvctrld status shows it)")
			case to.Path != "":
				warnIgnored(r.Command, "--data-dir restores offline and contacts no replica",
					"addr", "timeout", "cacert", "cert", "key", "token-file")
				return r.restoreTo(args[0], to)
			}
			warnIgnored(r.Command, "replicas keep their IDs with --replace", "node-id")
			return r.replaceState(args[0], replace)
		})
	r.SuggestFor = []string{"load", "import", "recover"}
	r.Long = "With --data-dir, restores the backup into an empty data directory. Start one replica on that " +
		"directory, then start the others with empty directories and --join. They form a new cluster.\n\n" +
		"With --replace, overwrites the state of the running cluster that has the given ID."
	f := r.Flags()
	f.Lookup("timeout").Usage = "maximum time without any data transfer before the command fails"
	f.Lookup("json").Usage = "print the result as JSON"
	f.StringVar(&to.Path, "data-dir", "", "empty data directory to restore into")
	f.StringVar(&to.NodeID, "node-id", "", "node ID of the restored replica, with --data-dir (default: generated)")
	f.StringVar(&replace, "replace", "", "ID of the running cluster whose state is overwritten on all replicas")
	return r
}

// restoreTo prepares a data directory. The whole backup is read first, as a replica reads it.
func (r *remote) restoreTo(file string, to cluster.NewDir) error {
	seen, err := readBackup(r.Context(), file)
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
	to.Index, to.Term, to.Level = seen.Index, seen.Term, seen.Level
	id, err := to.Prepare(cancelableReader{ctx: r.Context(), file: f})
	if err != nil {
		return exitOf(err)
	}
	if r.json {
		return printJSON(r.OutOrStdout(), map[string]any{"data_dir": to.Path, "cluster_id": id, "backup": seen.source})
	}
	fmt.Fprintf(r.OutOrStdout(),
		"Prepared %s for the new cluster %s from a backup of cluster %s at index %d, digest %s.\n",
		to.Path, id, seen.ClusterID, seen.Index, seen.Digest)
	fmt.Fprintf(r.OutOrStdout(),
		"Start a replica with --data-dir %s, then join the others with empty data directories.\n", to.Path)
	return nil
}

// replaceState sends a backup to a running cluster.
func (r *remote) replaceState(file, id string) error {
	f, err := openBackup(file)
	if err != nil {
		return err
	}
	_, err = backup.Check(cancelableReader{ctx: r.Context(), file: f})
	if err = errors.Join(err, f.Close()); err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	answer, err := r.send(request{method: http.MethodPost, path: "/admin/restore?replace=" + url.QueryEscape(id),
		file: func() (io.ReadCloser, error) { return os.Open(file) }})
	return show(r, answer, err, func(w io.Writer, v struct{ Index uint64 }) {
		rowf(w, "restored the backup into cluster %s at log index %d", id, v.Index)
	})
}

func newInspect() *cobra.Command {
	var asJSON bool
	cmd := &cobra.Command{
		Use:   "inspect PATH",
		Short: "show the contents of a backup, or of a stopped replica's data directory",
		Long: "Verifies a backup or the data directory of a stopped replica, and prints a summary. The command " +
			"changes nothing. It needs as much memory as a replica with that state.",
		RunE: func(cmd *cobra.Command, args []string) error {
			var seen *inspected
			info, err := os.Stat(args[0])
			if err == nil && info.IsDir() {
				seen, err = readDataDir(args[0])
			} else {
				seen, err = readBackup(cmd.Context(), args[0])
			}
			if err != nil {
				return exitOf(err)
			}
			if asJSON {
				return printJSON(cmd.OutOrStdout(), seen)
			}
			return table(cmd, seen.print)
		},
	}
	cmd.Flags().BoolVar(&asJSON, "json", false, "print JSON")
	return cmd
}

// inspected is what is in a backup or a data directory.
type inspected struct {
	Kind string `json:"kind"` // backup or data directory
	source
	Members   []member   `json:"members"`
	Log       *logOf     `json:"log,omitempty"` // of a data directory
	Engines   enginePart `json:"engines"`
	MPServers serverPart `json:"mp_servers"`
}

type member struct {
	NodeID   string `json:"node_id"`
	PeerAddr string `json:"peer_addr"`
	URL      string `json:"url"`
	Voter    bool   `json:"voter"`
}

type logOf struct {
	Store     string `json:"store"`
	First     uint64 `json:"first_index"`
	Last      uint64 `json:"last_index"`
	Bytes     int64  `json:"bytes"`
	Snapshots int    `json:"snapshots"`
}

// enginePart is the controller's plane.
type enginePart struct {
	Instances int   `json:"instances"`
	Workers   int   `json:"workers"`
	Chunks    int64 `json:"chunks"` // counted once per worker and location
	Commands  int   `json:"commands"`
}

// serverPart is the coordinator's plane.
type serverPart struct {
	Servers      int   `json:"servers"`
	Chunks       int64 `json:"chunks"`
	ChunkSize    int64 `json:"chunk_size"` // 0 if none has registered with one
	Quotas       int   `json:"quotas"`
	DefaultQuota int64 `json:"default_quota_bytes"` // -1 for none
	Pins         int   `json:"pins"`
}

// stillState is a state machine that nobody else uses.
type stillState struct {
	*fsm.FSM
	directory *directory.Directory
}

// newStillState returns a state for verifying and describing stored data. The state discards the content of the prefix
// store, which is outside the digest and can exceed the memory. It must therefore never be written to a snapshot.
func newStillState() stillState {
	d := app.NewDirectory(app.Coordinator{})
	d.OpenPrefixStore(directory.PrefixStoreOptions{Discard: true})
	state := fsm.New(fsm.Options{Planes: []fsm.Plane{coordinator.Plane{Directory: d}}})
	d.Level = func() int { return state.Registry().Level() } // the effect of some entries depends on the level
	return stillState{state, d}
}

// describe fills in what the state says.
func (s stillState) describe(to *inspected) {
	reg := s.Registry()
	index, digest := s.Digest()
	term, _ := reg.Term()
	to.Index, to.Digest, to.Level = index, digest.String(), reg.Level()
	to.Term = max(to.Term, term)
	for _, m := range reg.Members() {
		to.Members = append(to.Members, member(m))
	}
	totals := reg.Totals()
	to.Engines = enginePart{totals.Instances, totals.Workers, totals.Keys, totals.Events}
	to.MPServers.DefaultQuota = -1
	if c := s.directory.Capture(); c != nil {
		defer c.Release()
		w := c.Whole()
		pinnedKeys, _ := s.directory.PinUsage()
		to.MPServers = serverPart{len(w.Servers), s.directory.Chunks().Keys(), w.ChunkSize,
			len(w.Quotas), w.DefaultQuota, pinnedKeys}
	}
}

// readBackup reads a backup as a replica would, and proves its digest.
func readBackup(ctx context.Context, file string) (*inspected, error) {
	f, err := openBackup(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	fail := func(err error) (*inspected, error) { return nil, fmt.Errorf("%s: %w", file, err) }
	h, err := backup.ReadHeader(f)
	if err != nil {
		return fail(err)
	}
	state := newStillState()
	if err := state.Restore(io.NopCloser(cancelableReader{ctx: ctx, file: f})); err != nil {
		return fail(err)
	}
	out := &inspected{Kind: "backup", Members: []member{},
		source: source{ClusterID: h.ClusterID, NodeID: h.NodeID, Made: &h.Made, Version: h.Version}}
	if out.Bytes, err = f.Seek(0, io.SeekEnd); err != nil {
		return fail(err)
	}
	state.describe(out)
	out.Term = max(out.Term, state.Term())
	return out, nil
}

func readDataDir(path string) (*inspected, error) {
	state := newStillState()
	d, err := cluster.ReadDir(path, state.FSM)
	if err != nil {
		return nil, err
	}
	out := &inspected{Kind: "data directory", source: source{ClusterID: d.ClusterID, NodeID: d.NodeID},
		Members: []member{},
		Log:     &logOf{d.LogStore, d.FirstLog, d.LastLog, d.LogBytes, len(d.Snapshots)}}
	if len(d.Snapshots) > 0 {
		out.Bytes = d.Snapshots[0].Size
	}
	state.describe(out)
	// The state may still name members that Raft no longer counts, as after a restore.
	told := out.Members
	out.Members = []member{}
	for _, s := range d.Servers {
		m := member{NodeID: string(s.ID), PeerAddr: string(s.Address), Voter: s.Suffrage == raft.Voter}
		if i := slices.IndexFunc(told, func(t member) bool { return t.NodeID == m.NodeID }); i >= 0 {
			m.URL = told[i].URL
		}
		out.Members = append(out.Members, m)
	}
	return out, nil
}

func (i *inspected) print(w io.Writer) {
	row(w, "kind", i.Kind)
	if i.Made != nil {
		row(w, "created", fmt.Sprintf("%s by node %s, kvctrld %s", i.Made.Format(time.RFC3339), i.NodeID, i.Version))
	}
	row(w, "cluster", i.ClusterID)
	row(w, "node", i.NodeID)
	row(w, "index, term", fmt.Sprintf("%d, %d", i.Index, i.Term))
	row(w, "format level", i.Level)
	row(w, "digest", i.Digest)
	row(w, "size", fmt.Sprintf("%d bytes", i.Bytes))
	if l := i.Log; l != nil {
		row(w, "log", strings.TrimSpace(fmt.Sprintf("%s entries %d to %d, %d bytes, %d snapshots",
			l.Store, l.First, l.Last, l.Bytes, l.Snapshots)))
	}
	for _, m := range i.Members {
		role := "non-voting"
		if m.Voter {
			role = "voter"
		}
		row(w, "member", strings.TrimSpace(fmt.Sprintf("%s (%s) at %s %s", m.NodeID, role, m.PeerAddr, m.URL)))
	}
	row(w, "engines", fmt.Sprintf("%d with %d workers, %d chunks, %d operations",
		i.Engines.Instances, i.Engines.Workers, i.Engines.Chunks, i.Engines.Commands))
	row(w, "MP servers", fmt.Sprintf("%d with %d chunks of %d tokens, %d quotas, %d pins",
		i.MPServers.Servers, i.MPServers.Chunks, i.MPServers.ChunkSize, i.MPServers.Quotas, i.MPServers.Pins))
}
