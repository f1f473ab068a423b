//go:build linux

package diskscan

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/moby/sys/mountinfo"
)

// Each case has a directory, its lines of /proc/PID/mountinfo and the expected ID, which is "" if there is none. The
// directory always has the inode number 77 and the birth time 5, and is on the device 0:53.
func TestFileSystemID(t *testing.T) {
	const root = "22 1 259:2 / / rw,relatime shared:1 - ext4 /dev/nvme0n1p2 rw\n"
	const nfs = "net:filer.example:/export/kv/l2:77"
	for _, tt := range []struct{ name, dir, mounts, want string }{
		{"NFS", "/mnt/kv/l2",
			"90 22 0:53 / /mnt/kv rw,relatime shared:44 - nfs4 Filer.example:/export/kv rw,vers=4.2", nfs},
		{"NFS with a subPath", "/cache",
			"90 22 0:53 / /cache ro,relatime - nfs4 filer.example:/export/kv/l2 rw,vers=4.2", nfs},
		{"NFS bind mount with a root", "/cache",
			"90 22 0:53 /l2 /cache ro - nfs filer.example:/export/kv/ rw,vers=3", nfs},
		{"NFS with a space in the mount point", "/my cache/l2",
			`90 22 0:53 / /my\040cache rw - nfs4 filer.example:/export/kv rw`, nfs},
		{"NFS behind autofs", "/net/kv/l2", "80 22 0:41 / /net/kv rw - autofs systemd-1 rw,fd=51\n" +
			"90 80 0:53 / /net/kv rw - nfs4 filer.example:/export/kv rw", nfs},
		{"NFS over a hidden mount", "/mnt/kv/l2", "80 22 0:41 / /mnt/kv/l2 rw - tmpfs tmpfs rw\n" +
			"90 22 0:53 / /mnt/kv rw - nfs4 filer.example:/export/kv rw", nfs},
		{"NFS over IPv6", "/mnt", "90 22 0:53 / /mnt rw - nfs4 [fd00::9]:/kv rw", "net:[fd00::9]:/kv:77"},
		{"EFS through a local TLS proxy", "/mnt", "90 22 0:53 / /mnt rw - nfs4 127.0.0.1:/ rw,port=20049", ""},
		{"SMB", "/mnt/l2", "90 22 0:53 / /mnt rw - cifs //filer/kv rw,vers=3.1.1,serverino", "net:filer:/kv/l2:77"},
		{"SMB without inodes", "/mnt/l2",
			"90 22 0:53 / /mnt rw - cifs //filer/kv rw,noserverino", "net:filer:/kv/l2:0"},
		{"Lustre", "/fsx/l2",
			"90 22 0:53 / /fsx rw - lustre 10.0.0.9@tcp:/abcd rw,flock", "net:10.0.0.9@tcp:/abcd/l2:77"},
		{"CephFS", "/mnt", "90 22 0:53 / /mnt rw - ceph 10.0.0.2:6789,10.0.0.1:6789:/kv rw,name=a",
			"net:10.0.0.1:6789,10.0.0.2:6789:/kv:77"},
		{"CephFS with a user", "/mnt", "90 22 0:53 / /mnt rw - ceph alice@b3acfc0d.cephfs=/kv rw",
			"net:b3acfc0d.cephfs=:/kv:77"},
		{"GlusterFS", "/mnt/l2", "90 22 0:53 / /mnt rw - fuse.glusterfs gluster1:kv rw", "net:gluster1:/kv/l2:77"},
		{"unknown file system", "/mnt", "90 22 0:53 / /mnt rw - beegfs beegfs_nodev rw", ""},
		{"local disk", "/mnt", "90 22 0:53 / /mnt rw - xfs /dev/nvme1n1 rw", "local:77:5"},
		{"beside a mount with the same prefix", "/mnt2", "90 22 0:53 / /mnt rw - nfs4 filer:/kv rw", "local:77:5"},
	} {
		mounts, err := mountinfo.GetMountsFromReader(strings.NewReader(root+tt.mounts), nil)
		if err != nil {
			t.Fatalf("%s: %v", tt.name, err)
		}
		want := StoreID{ID: tt.want}
		if strings.HasPrefix(tt.want, "local:") {
			want.Boot = "boot"
		}
		if got := fileSystemID(tt.dir, inode{number: 77, minor: 53, birth: 5}, mounts, "boot"); got != want {
			t.Errorf("%s: got %+v, want %+v", tt.name, got, want)
		}
	}
}

func readStoreID(t *testing.T, path string) (StoreID, error) {
	t.Helper()
	dir, err := Open(path)
	if err != nil {
		t.Fatal(err)
	}
	return dir.StoreID()
}

func TestStoreID_BelongsToTheDirectory(t *testing.T) {
	dir, link := t.TempDir(), filepath.Join(t.TempDir(), "link")
	want, err := readStoreID(t, dir)
	if err != nil {
		t.Fatal(err)
	}
	if want.ID == "" {
		t.Skip("the file system records no birth times")
	}
	if err := os.Symlink(dir, link); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, "file"), nil, 0o644); err != nil {
		t.Fatal(err)
	}
	if got, err := readStoreID(t, link); got != want || err != nil {
		t.Errorf("through a link and after a write: got %+v (error %v), want %+v", got, err, want)
	}
	if got, _ := readStoreID(t, t.TempDir()); got == want {
		t.Errorf("two directories have the ID %+v", got)
	}
}

func TestStoreID_ComesFromTheNameFile(t *testing.T) {
	for text, want := range map[string]string{
		"zone a\n": "name:zone a", " \n": "", "a\nb": "", "\xff": "", strings.Repeat("x", maxNameBytes+1): "",
	} {
		dir := t.TempDir()
		if err := os.WriteFile(filepath.Join(dir, NameFile), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
		got, err := readStoreID(t, dir)
		if want == "" && err == nil || want != "" && got != (StoreID{ID: want}) {
			t.Errorf("%.20q: got %+v (error %v), want %q, or an error if that is empty", text, got, err, want)
		}
	}
}
