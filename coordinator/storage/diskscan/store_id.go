package diskscan

import (
	"fmt"
	"io"
	"net"
	"os"
	"path"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/moby/sys/mountinfo"
)

// NameFile is the file in which an operator can name a store, whose ID is then NamePrefix and that name.
const NameFile, NamePrefix = ".kvctrl-store", "name:"

// maxNameBytes limits the name of a store, and MaxIDBytes each part of a StoreID.
const (
	maxNameBytes = 200
	MaxIDBytes   = 1024
)

// StoreID identifies the store behind a directory. The zero value means that nothing identifies it.
type StoreID struct {
	ID string `json:"store_id,omitempty"`
	// Boot is the boot ID of the machine if ID comes from a local file system, where a cloned disk has the same one.
	Boot string `json:"boot_id,omitempty"`
}

var (
	localTypes   = []string{"ext4", "ext3", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "tmpfs", "overlay"}
	networkTypes = []string{"nfs", "nfs4", "cifs", "smb3", "ceph", "lustre", "fuse.glusterfs"}
)

// inode is what the kernel knows about a directory.
type inode struct {
	number       uint64
	major, minor int
	// birth is the time of its creation in Unix nanoseconds, or 0 if the file system does not record it.
	birth int64
}

// StoreID implements Directory.
func (d *localDirectory) StoreID() (StoreID, error) {
	if name, err := d.readName(); name != "" || err != nil {
		return StoreID{ID: NamePrefix + name}, err
	}
	node, statErr := statInode(d.resolved.String())
	mounts, mountErr := readMounts(d.resolved.root)
	if statErr != nil || mountErr != nil {
		return StoreID{}, nil // Old kernels and sandboxes lack statx or /proc.
	}
	boot, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return fileSystemID(d.resolved.path, node, mounts, strings.TrimSpace(string(boot))), nil
}

// readName returns the name in the directory's NameFile, or "" if there is no such file.
func (d *localDirectory) readName() (string, error) {
	if _, _, found, err := d.Stat(NameFile); !found {
		return "", err
	}
	resolved, err := d.resolved.join(NameFile).resolve()
	if err != nil {
		return "", err
	}
	file, err := os.Open(resolved.String())
	if err != nil {
		return "", err
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(file, MaxIDBytes))
	if err != nil {
		return "", err
	}
	name := strings.TrimSpace(string(text))
	isText := utf8.ValidString(name) && !strings.ContainsFunc(name, unicode.IsControl)
	if name == "" || len(name) > maxNameBytes || !isText {
		return "", fmt.Errorf("%s must hold one line of 1 to %d bytes", file.Name(), maxNameBytes)
	}
	return name, nil
}

// fileSystemID returns the ID of the directory at an absolute path without links.
func fileSystemID(dir string, node inode, mounts []*mountinfo.Info, boot string) StoreID {
	mount := mountOf(dir, node, mounts)
	switch {
	case mount == nil:
	case slices.Contains(localTypes, mount.FSType) && node.birth != 0 && boot != "":
		return StoreID{ID: fmt.Sprintf("local:%d:%d", node.number, node.birth), Boot: boot}
	case slices.Contains(networkTypes, mount.FSType):
		return StoreID{ID: networkID(dir, node, mount)}
	}
	return StoreID{}
}

// mountOf returns the innermost mount that contains a directory. It prefers those on the directory's device, because a
// mount can be hidden by a later one.
func mountOf(dir string, node inode, mounts []*mountinfo.Info) (found *mountinfo.Info) {
	mounts = slices.DeleteFunc(slices.Clone(mounts), func(m *mountinfo.Info) bool {
		return !strings.HasPrefix(dir+"/", strings.TrimSuffix(m.Mountpoint, "/")+"/")
	})
	isOnDevice := func(m *mountinfo.Info) bool { return m.Major == node.major && m.Minor == node.minor }
	anyOnDevice := slices.ContainsFunc(mounts, isOnDevice)
	for _, m := range mounts {
		if isOnDevice(m) == anyOnDevice && (found == nil || len(m.Mountpoint) >= len(found.Mountpoint)) {
			found = m
		}
	}
	return found
}

// networkID returns the file server, the path on it and the inode of a directory, or "" if they do not identify it. The
// result does not depend on which part of the export is mounted.
func networkID(dir string, node inode, mount *mountinfo.Info) string {
	host, export, found := strings.Cut(mount.Source, ":/")
	if share, isSMB := strings.CutPrefix(mount.Source, "//"); isSMB {
		host, export, found = strings.Cut(share, "/")
	} else if !found {
		host, export, found = strings.Cut(mount.Source, "/") // CephFS: USER@FSID.NAME=/PATH
	}
	if !found && mount.FSType == "fuse.glusterfs" {
		host, export, found = strings.Cut(mount.Source, ":")
	}
	if mount.FSType == "ceph" {
		monitors := strings.Split(host[strings.IndexByte(host, '@')+1:], ",")
		slices.Sort(monitors)
		host = strings.Join(monitors, ",")
	}
	// A local proxy, as for EFS with TLS, can lead anywhere.
	if !found || host == "localhost" || net.ParseIP(strings.Trim(host, "[]")).IsLoopback() {
		return ""
	}
	if slices.Contains(strings.Split(mount.VFSOptions, ","), "noserverino") {
		node.number = 0 // Each client makes up its own numbers.
	}
	inExport := path.Join("/", export, mount.Root, strings.TrimPrefix(dir, mount.Mountpoint))
	id := fmt.Sprintf("net:%s:%s:%d", strings.ToLower(host), inExport, node.number)
	if len(id) > MaxIDBytes || !utf8.ValidString(id) {
		return ""
	}
	return id
}
