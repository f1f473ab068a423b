package disk

import (
	"encoding/json"
	"errors"
	"time"
	"uuid"

	"github.com/hashicorp/go-hclog"
)

// CopiedFile marks a data directory that was found to be a copy of a running member's.
const CopiedFile = "copied"

// Detach turns the data directory of a stopped replica into that of a new cluster of one, and returns the new cluster
// ID. The next start applies peers.json, and treats the state like that of a restored backup.
func Detach(path string) (clusterID string, err error) {
	files := &Dir{Path: path}
	if id, err := files.Read(ClusterIDFile); err != nil || id == "" {
		return "", errors.Join(err, DirError(path, "not the data directory of a cluster member: it has no %s file",
			ClusterIDFile))
	}
	logStore, err := files.Read(LogStoreFile)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, giveToOwner(path)) }()
	d, err := Open(path, "", logStore, hclog.NewNullLogger())
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, d.Release()) }()

	peers, err := json.Marshal([]map[string]string{{"id": d.NodeID, "address": placeholderAddr}})
	if err != nil {
		return "", err
	}
	// The new ID comes first: after a crash, the directory is at least cut off from the original cluster.
	clusterID = uuid.New().String()
	for _, f := range [][2]string{
		{ClusterIDFile, clusterID}, {RestoredFile, time.Now().UTC().Format(time.RFC3339)}, {PeersFile, string(peers)},
	} {
		if err := d.Write(f[0], f[1]); err != nil {
			return "", err
		}
	}
	return clusterID, errors.Join(d.Remove(CopiedFile), d.Remove(RemovedFile))
}
