package mpfsm

import (
	"iter"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// This file holds the entry and the snapshot blocks that record the disks of MP servers. They need format level 5.

const (
	typeDisks    = fsm.TypePlane + 31
	blockDisks   = 16
	blockScanned = 17
)

type changeDisks struct{ changes []directory.DiskChange }

// EncodeDiskChanges returns the entry that records, moves or drops disks. It must not exceed fsm.MaxEntry.
func EncodeDiskChanges(changes []directory.DiskChange) []byte {
	return encode(typeDisks, version5, &changeDisks{changes})
}

func (e *changeDisks) fields(f *codec.Fields) {
	codec.List(f, "changes of disks", 16, &e.changes, func(c *directory.DiskChange) {
		f.Byte((*uint8)(&c.Action))
		if f.In != nil && f.In.Err == nil && (c.Action < directory.RecordDisk || c.Action > directory.DropDisk) {
			f.In.FailNewer("action %d on a disk, this build knows 1 to %d", c.Action, directory.DropDisk)
		}
		diskFields(f, &c.Disk)
	})
}

func (e *changeDisks) apply(d *directory.Directory) fsm.PlaneResult {
	d.ChangeDisks(e.changes)
	return nil
}

func diskFields(f *codec.Fields, disk *directory.Disk) {
	poolFields(f, &disk.Pool)
	f.Fixed(&disk.RegistrationID)
	f.Name("ip", &disk.IP)
	f.Int(&disk.HTTPPort)
	f.Name("path", &disk.Path)
	f.Name("successor", &disk.Successor)
	codec.Ints(f, &disk.AbsentSince)
}

// disksSection has the records of the disks, in the order of their creation.
var disksSection = optionalSection{
	kind: blockDisks,
	blocks: func(w *directory.FullState) iter.Seq[func(*codec.Fields)] {
		return func(yield func(func(*codec.Fields)) bool) {
			for disks := range slices.Chunk(w.Disks, perBlock) {
				if !yield(func(f *codec.Fields) { diskListFields(f, &disks) }) {
					return
				}
			}
		}
	},
	read: func(f *codec.Fields, w *directory.FullState) { diskListFields(f, &w.Disks) },
}

func diskListFields(f *codec.Fields, disks *[]directory.Disk) {
	codec.List(f, "disks", 15, disks, func(disk *directory.Disk) { diskFields(f, disk) })
}

// scannedSection has the pools that have been scanned since their last loss.
var scannedSection = optionalSection{
	kind: blockScanned,
	blocks: func(w *directory.FullState) iter.Seq[func(*codec.Fields)] {
		return func(yield func(func(*codec.Fields)) bool) {
			for pools := range slices.Chunk(w.Scanned, perBlock) {
				if !yield(func(f *codec.Fields) { poolListFields(f, &pools) }) {
					return
				}
			}
		}
	},
	read: func(f *codec.Fields, w *directory.FullState) { poolListFields(f, &w.Scanned) },
}

func poolListFields(f *codec.Fields, pools *[]directory.Pool) {
	codec.List(f, "pools", 2, pools, func(pool *directory.Pool) { poolFields(f, pool) })
}
