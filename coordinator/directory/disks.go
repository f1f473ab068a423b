package directory

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

// This file records where the private L2 pools are, so that a pool can pass to a server with another ID. The leader
// decides when that happens (package coordinator/storage/disks). The records need format level 5.

// maxDisks is the maximum number of disk records. All replicas must use the same value.
const maxDisks = 4 * MaxStreams

// Disk is the location of a private L2 pool.
type Disk struct {
	Pool
	// RegistrationID, IP and HTTPPort are those of the server's most recent known registration, or zero.
	RegistrationID uint64
	IP             string
	HTTPPort       int64
	// Path is the adapter's base_path, or "" if it has none or the server has left before it was asked.
	Path string
	// Successor is the ID of the server that has taken over the disk, or "".
	Successor string
	// AbsentSince is the cluster time at which the leader found that the server had left, or 0.
	AbsentSince registry.Micros
}

// DiskAction selects the effect of a DiskChange.
type DiskAction uint8

// The actions of a DiskChange. The numbers are stored in log entries.
const (
	// RecordDisk replaces the record of a disk.
	RecordDisk DiskAction = 1
	// MoveDisk is like RecordDisk, and also moves the disk's placements to its successor. It has no effect unless the
	// successor mounts such a pool, and the previous server is not registered.
	MoveDisk DiskAction = 2
	// DropDisk removes the record and the private placements of a server that has left.
	DropDisk DiskAction = 3
)

// DiskChange is one change of a disk in a log entry.
type DiskChange struct {
	Action DiskAction
	Disk
}

// ChangeDisks applies changes in order. It stops at a MoveDisk that has no effect, because the changes after it assume
// the move.
func (d *Directory) ChangeDisks(changes []DiskChange) {
	for _, change := range changes {
		switch change.Action {
		case RecordDisk:
			d.mu.Lock()
			d.recordDisk(change.Disk)
			d.mu.Unlock()
		case MoveDisk:
			if !d.moveDisk(change.Disk) {
				return
			}
		case DropDisk:
			d.dropDisk(change.Pool)
		}
	}
}

// recordDisk stores a record, if there is room. The caller holds d.mu.
func (d *Directory) recordDisk(disk Disk) {
	if d.disks.has(disk.Pool) || d.disks.len() < maxDisks {
		d.disks.set(disk.Pool, disk)
	}
}

// moveDisk applies MoveDisk, and reports whether its conditions held.
func (d *Directory) moveDisk(disk Disk) bool {
	target := Pool{Instance: disk.Successor, Backend: disk.Backend}
	if target.isShared() || disk.isShared() || target == disk.Pool {
		return false
	}
	_, hasReturned := d.Server(disk.Instance)
	if _, mounts := d.MountingServer(target.Instance, target); !mounts || hasReturned {
		return false
	}

	d.mu.Lock()
	d.recordDisk(disk)
	d.dropVolatile(disk.Instance) // The successor is another process.
	// As after a restart, the previous process may not have reported its last changes.
	mark := IncompletePool{}
	if marked, found := d.incompletePools.get(disk.Pool); found {
		mark = *marked
	}
	d.unmarkPool(disk.Pool)
	loss := poolLoss{certain: mark.Certain, at: mark.Since, batches: mark.Batches, events: mark.Events}
	d.markPoolIncomplete(target, loss)
	if listing := &d.repairs.Listing; listing.Pool == disk.Pool || listing.Pool == target {
		listing.end()
	}
	d.mu.Unlock()

	d.Chunks().MoveStorage(disk.Holder(), target.Holder())
	return true
}

// dropDisk applies DropDisk.
func (d *Directory) dropDisk(p Pool) {
	if d.IsActive(p.Instance) {
		return
	}
	d.mu.Lock()
	d.disks.remove(p)
	d.unmarkPool(p)
	d.mu.Unlock()
	d.Chunks().Forget(p.Instance)
}

// rememberAddress keeps the address of a registration that has ended, for a server that leaves before the leader has
// recorded its disks. The address is local to this replica, and is kept as long as the server's stream. The caller
// holds d.mu.
func (d *Directory) rememberAddress(server *Server) {
	if !d.streams.has(server.ID) {
		return
	}
	if d.lastAddresses == nil {
		d.lastAddresses = map[string]Disk{}
	}
	d.lastAddresses[server.ID] = Disk{RegistrationID: server.RegistrationID, IP: server.IP, HTTPPort: server.HTTPPort}
}

// Disks returns the recorded disks, and the unrecorded disks of departed servers whose address this replica remembers.
func (d *Directory) Disks() (recorded, remembered []Disk) {
	recorded = captureMap(d, &d.disks).toSlice()
	d.mu.RLock()
	defer d.mu.RUnlock()
	for _, id := range slices.Sorted(maps.Keys(d.lastAddresses)) {
		stream, found := d.streams.get(id)
		if !found || d.servers.has(id) {
			continue
		}
		for _, mount := range stream.Mounts {
			disk := d.lastAddresses[id]
			disk.Pool = stream.pool(mount)
			if !mount.Shared && mount.Backend != p2pBackend && !d.disks.has(disk.Pool) {
				remembered = append(remembered, disk)
			}
		}
	}
	return recorded, remembered
}
