package disk

import (
	"errors"
	"os"
	"slices"

	"github.com/hashicorp/raft"
)

const (
	// PeersFile is raft's own format: [{"id": "n1", "address": "host:9400", "non_voter": false}].
	PeersFile = "peers.json"
	// UsedPeersFile is the name of that file after the recovery.
	UsedPeersFile = "peers.json.used"
)

// ReadPeers reads peers.json and returns nil if there is none.
func (d *Dir) ReadPeers() (*raft.Configuration, error) {
	path := d.File(PeersFile)
	if _, err := os.Stat(path); errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	conf, err := raft.ReadConfigJSON(path)
	if err != nil {
		return nil, DirError(d.Path,
			`file %s is not valid: %w; it must list the remaining members: [{"id": "n1", "address": "host:9400"}]`,
			PeersFile, err)
	}
	if !slices.ContainsFunc(conf.Servers, func(s raft.Server) bool { return string(s.ID) == d.NodeID }) {
		return nil, DirError(d.Path,
			"file %s does not list this node, %q: it must list all remaining members; "+
				"use the same file on each of them", PeersFile, d.NodeID)
	}
	return &conf, nil
}

// MarkPeersUsed renames peers.json after the recovery.
func (d *Dir) MarkPeersUsed() error {
	err := os.Rename(d.File(PeersFile), d.File(UsedPeersFile))
	return d.syncChange(err, "file %s was applied but cannot be renamed", PeersFile)
}
