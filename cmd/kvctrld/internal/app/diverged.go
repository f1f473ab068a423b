package app

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/kvctrl/kvctrl/cluster/backup"
)

const (
	// divergedDir is the subdirectory of the data directory for the states that repairs have replaced.
	divergedDir = "diverged"
	// keptDivergedStates is how many of them are kept.
	keptDivergedStates = 2
)

// saveDivergedState implements cluster.Options.SaveDiverged. The file is a backup, so that it can be inspected or
// restored.
func (p *process) saveDivergedState(snapshot io.Reader) (path string, err error) {
	dir := filepath.Join(p.DataDir, divergedDir)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}
	self := p.node.Identity()
	header := backup.Header{ClusterID: self.ClusterID, NodeID: self.NodeID, Version: p.Version, Made: time.Now()}
	path = filepath.Join(dir, header.Made.UTC().Format("20060102T150405.000Z")+".backup")
	if _, err := backup.Save(path, io.MultiReader(bytes.NewReader(header.Append(nil)), snapshot)); err != nil {
		return "", err
	}
	// The names sort by time, after the partial files of a crash. The next repair retries a failed removal.
	files, _ := os.ReadDir(dir)
	for _, old := range files[:max(len(files)-keptDivergedStates, 0)] {
		if name := filepath.Join(dir, old.Name()); name != path {
			_ = os.Remove(name)
		}
	}
	return path, nil
}
