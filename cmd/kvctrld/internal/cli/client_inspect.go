package cli

import (
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"
	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/backup"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/app"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
	"github.com/kvctrl/kvctrl/fsm"
)

// This file has the inspect command, which reads a backup or a data directory offline.

// newInspect returns the inspect command. It contacts no replica, so it has none of the common client flags.
func newInspect() *cobra.Command {
	var asJSON bool
	cmd := &cobra.Command{
		Use:   "inspect PATH",
		Short: "show the contents of a backup, or of a stopped replica's data directory",
		Long: "Verifies a backup or the data directory of a stopped replica, and prints a summary. The command " +
			"changes nothing. It needs as much memory as a replica with that state.",
		RunE: func(cmd *cobra.Command, args []string) error {
			var report *inspectReport
			info, err := os.Stat(args[0])
			if err == nil && info.IsDir() {
				report, err = inspectDataDir(args[0])
			} else {
				report, err = inspectBackup(cmd.Context(), args[0])
			}
			if err != nil {
				return withExitCode(err)
			}
			if asJSON {
				return printJSON(cmd.OutOrStdout(), report)
			}
			return printTable(cmd, report.print)
		},
	}
	cmd.Flags().BoolVar(&asJSON, "json", false, "print JSON")
	return cmd
}

// inspectReport is the output of the inspect command: a summary of a backup or a data directory.
type inspectReport struct {
	Kind string `json:"kind"` // "backup" or "data directory"
	stateMetadata
	Members   []memberSummary    `json:"members"`
	Log       *logSummary        `json:"log,omitempty"` // nil for a backup
	Engines   controllerSummary  `json:"engines"`
	MPServers coordinatorSummary `json:"mp_servers"`
}

// noCoordinatorState is the summary of a cluster that has never served MP servers.
var noCoordinatorState = coordinatorSummary{DefaultQuotaBytes: -1}

// memberSummary describes one replica of the cluster in an inspectReport.
type memberSummary struct {
	NodeID   string `json:"node_id"`
	PeerAddr string `json:"peer_addr"` // Raft address, as host:port
	URL      string `json:"url"`       // REST URL
	Voter    bool   `json:"voter"`
}

// logSummary describes the Raft log in a data directory.
type logSummary struct {
	Store      string `json:"store"` // log store implementation, as in --log-store
	FirstIndex uint64 `json:"first_index"`
	LastIndex  uint64 `json:"last_index"`
	Bytes      int64  `json:"bytes"`     // size of the log on disk
	Snapshots  int    `json:"snapshots"` // number of snapshots in the directory
}

// controllerSummary counts the stored state of the controller plane, which serves in-process engines.
type controllerSummary struct {
	Instances  int   `json:"instances"`
	Workers    int   `json:"workers"`
	Chunks     int64 `json:"chunks"` // a chunk counts once per worker and location that holds it
	Operations int   `json:"commands"`
}

// coordinatorSummary counts the stored state of the coordinator plane, which serves MP servers.
type coordinatorSummary struct {
	Servers           int   `json:"servers"`
	Chunks            int64 `json:"chunks"`
	ChunkSize         int64 `json:"chunk_size"`          // in tokens; 0 if the chunk size is not set yet
	Quotas            int   `json:"quotas"`              // number of tenants with a quota of their own
	DefaultQuotaBytes int64 `json:"default_quota_bytes"` // -1 if there is no default quota
	PinnedKeys        int   `json:"pins"`
}

// offlineState is a state machine with both planes that runs without Raft. It is used to verify and summarize a backup
// or a data directory.
type offlineState struct {
	*fsm.FSM
	directory *directory.Directory // the coordinator plane's state
}

// newOfflineState returns an empty offlineState. It discards the content of the prefix store, which is outside the
// digest and can exceed the memory. The state must therefore never be written to a snapshot.
func newOfflineState() offlineState {
	dir := app.NewDirectory(coordinator.Coordinator{})
	dir.OpenPrefixStore(prefixstore.Options{Discard: true})
	state := fsm.New(fsm.Options{Planes: []fsm.Plane{mpfsm.Plane{Directory: dir}}})
	dir.Level = func() int { return state.Registry().Level() } // The effect of some entries depends on the level.
	return offlineState{FSM: state, directory: dir}
}

// fillReport copies the log position, the digest, the members and the totals of both planes into report.
func (s offlineState) fillReport(report *inspectReport) {
	reg := s.Registry()
	index, digest := s.Digest()
	term, _ := reg.Term()
	report.Index = index
	report.Term = max(report.Term, term)
	report.Digest = digest.String()
	report.FormatLevel = reg.Level()
	for _, member := range reg.Members() {
		report.Members = append(report.Members, memberSummary(member))
	}
	totals := reg.Totals()
	report.Engines = controllerSummary{
		Instances:  totals.Instances,
		Workers:    totals.Workers,
		Chunks:     totals.Keys,
		Operations: totals.Events,
	}

	capture := s.directory.Capture()
	if capture == nil { // The coordinator has no state.
		report.MPServers = noCoordinatorState
		return
	}
	defer capture.Release()
	state := capture.FullState()
	pinnedKeys, _ := s.directory.PinUsage()
	report.MPServers = coordinatorSummary{
		Servers:           len(state.Servers),
		Chunks:            s.directory.Chunks().Keys(),
		ChunkSize:         state.ChunkSize,
		Quotas:            len(state.Quotas),
		DefaultQuotaBytes: state.DefaultQuota,
		PinnedKeys:        pinnedKeys,
	}
}

// inspectBackup loads a backup into memory as a replica would, verifies its digest, and returns its summary.
func inspectBackup(ctx context.Context, file string) (*inspectReport, error) {
	f, err := openBackup(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	fail := func(err error) (*inspectReport, error) { return nil, fmt.Errorf("%s: %w", file, err) }
	header, err := backup.ReadHeader(f)
	if err != nil {
		return fail(err)
	}
	state := newOfflineState()
	if err := state.Restore(io.NopCloser(cancelableReader{ctx: ctx, file: f})); err != nil {
		return fail(err)
	}
	report := &inspectReport{
		Kind:      "backup",
		ClusterID: header.ClusterID,
		NodeID:    header.NodeID,
		Created:   &header.Made,
		Version:   header.Version,
		Members:   []memberSummary{}, // An empty list must be [] in JSON, not null.
	}
	report.Bytes, err = f.Seek(0, io.SeekEnd)
	if err != nil {
		return fail(err)
	}
	state.fillReport(report)
	report.Term = max(report.Term, state.Term())
	return report, nil
}

// inspectDataDir loads the snapshot and replays the log of a stopped replica, and returns a summary of the resulting
// state. It does not modify the directory.
func inspectDataDir(path string) (*inspectReport, error) {
	state := newOfflineState()
	dir, err := cluster.ReadDir(path, state.FSM)
	if err != nil {
		return nil, err
	}
	report := &inspectReport{
		Kind:      "data directory",
		ClusterID: dir.ClusterID, NodeID: dir.NodeID,
		Members: []memberSummary{},
		Log: &logSummary{
			Store:      dir.LogStore,
			FirstIndex: dir.FirstLog,
			LastIndex:  dir.LastLog,
			Bytes:      dir.LogBytes,
			Snapshots:  len(dir.Snapshots),
		},
	}
	if len(dir.Snapshots) > 0 {
		report.Bytes = dir.Snapshots[0].Size
	}
	state.fillReport(report)

	// The Raft configuration decides which replicas are members. The state machine supplies only their URLs, because it
	// can still list former members, as after a restore.
	storedMembers := report.Members
	report.Members = []memberSummary{}
	for _, server := range dir.Servers {
		member := memberSummary{
			NodeID:   string(server.ID),
			PeerAddr: string(server.Address),
			Voter:    server.Suffrage == raft.Voter,
		}
		i := slices.IndexFunc(storedMembers, func(stored memberSummary) bool { return stored.NodeID == member.NodeID })
		if i >= 0 {
			member.URL = storedMembers[i].URL
		}
		report.Members = append(report.Members, member)
	}
	return report, nil
}

// print writes the report as a table of labels and values.
func (r *inspectReport) print(w io.Writer) {
	row(w, "kind", r.Kind)
	if r.Created != nil {
		row(w, "created", fmt.Sprintf("%s by node %s, kvctrld %s", r.Created.Format(time.RFC3339), r.NodeID, r.Version))
	}
	row(w, "cluster", r.ClusterID)
	row(w, "node", r.NodeID)
	row(w, "index, term", fmt.Sprintf("%d, %d", r.Index, r.Term))
	row(w, "format level", r.FormatLevel)
	row(w, "digest", r.Digest)
	row(w, "size", fmt.Sprintf("%d bytes", r.Bytes))
	if log := r.Log; log != nil {
		row(w, "log", strings.TrimSpace(fmt.Sprintf("%s entries %d to %d, %d bytes, %d snapshots",
			log.Store, log.FirstIndex, log.LastIndex, log.Bytes, log.Snapshots)))
	}
	for _, member := range r.Members {
		role := "non-voting"
		if member.Voter {
			role = "voter"
		}
		description := fmt.Sprintf("%s (%s) at %s %s", member.NodeID, role, member.PeerAddr, member.URL)
		row(w, "member", strings.TrimSpace(description))
	}
	row(w, "engines", fmt.Sprintf("%d with %d workers, %d chunks, %d operations",
		r.Engines.Instances, r.Engines.Workers, r.Engines.Chunks, r.Engines.Operations))
	if r.MPServers == noCoordinatorState {
		return
	}
	row(w, "MP servers", fmt.Sprintf("%d with %d chunks of %d tokens, %d quotas, %d pins",
		r.MPServers.Servers, r.MPServers.Chunks, r.MPServers.ChunkSize, r.MPServers.Quotas, r.MPServers.PinnedKeys))
}
