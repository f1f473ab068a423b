package coordinator

import (
	"context"
	"os"

	"github.com/kvctrl/kvctrl/coordinator/lmckpt"
)

// prepareCheckpointImport returns a function that imports the checkpoint of LMCache's coordinator into a new cluster.
// On a new replica, an invalid file is an error. A missing file is an error only on a single replica, because one
// replica of a cluster is enough to provide the files.
func (p *Plane) prepareCheckpointImport() (func(ctx context.Context), error) {
	entries, err := os.ReadDir(p.opts.DataDir)
	o := lmckpt.Options{
		Log: p.opts.Node, Directory: p.opts.Directory,
		Paths: p.opts.Files, New: err != nil || len(entries) == 0,
		ChunkSize: p.opts.ChunkSize, TokenMemory: p.opts.TokenMemory, Logger: p.opts.Logger.Named("warm-start"),
	}
	if err := o.CheckMissing(); o.New && err != nil {
		if !p.opts.HasPeers {
			return nil, err
		}
		o.Logger.Warn("cannot read the LMCache checkpoint; the import succeeds only if another replica has the files",
			"error", err)
	}
	if o.New && o.AnyExists() {
		if o.Files, err = lmckpt.Read(o.Paths); err != nil {
			return nil, err
		}
	}
	return func(ctx context.Context) {
		if err := lmckpt.Start(ctx, o); err != nil { // The cluster may already be in use.
			o.Logger.Error("LMCache checkpoint import failed; continuing without it", "error", err)
		}
		o.Files = nil // Release the memory.
	}, nil
}
