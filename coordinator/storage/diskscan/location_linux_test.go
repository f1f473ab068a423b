package diskscan

import (
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
)

func TestLocate(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	port := int64(listener.Addr().(*net.TCPAddr).Port)
	dir, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	parent, name := filepath.Dir(dir), filepath.Base(dir)
	t.Chdir(parent)
	link := filepath.Join(parent, "link")
	if err := os.Symlink(dir, link); err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct {
		name   string
		target Target
		want   Location
	}{
		{"visible process", Target{IP: "127.0.0.1", HTTPPort: port, BasePath: dir}, SameDirectory},
		{"visible process, relative path", Target{IP: "127.0.0.1", HTTPPort: port, BasePath: name}, SameDirectory},
		{"visible process, other path", Target{IP: "127.0.0.1", HTTPPort: port, BasePath: parent}, OtherDirectory},
		{"visible process, absolute link", Target{IP: "127.0.0.1", HTTPPort: port, BasePath: link}, SameDirectory},
		{"hidden process", Target{IP: "127.0.0.1", BasePath: dir}, SamePath},
		{"hidden process, relative path", Target{IP: "127.0.0.1", BasePath: name}, UnknownLocation},
		{"hidden process, other path", Target{IP: "127.0.0.1", BasePath: parent}, OtherDirectory},
		{"path that does not exist here", Target{IP: "127.0.0.1", BasePath: dir + "/none"}, UnknownLocation},
		{"no path", Target{IP: "127.0.0.1", HTTPPort: port}, UnknownLocation},
		{"other machine", Target{IP: "192.0.2.1", HTTPPort: port, BasePath: dir}, UnknownLocation},
	} {
		if got := Locate(dir, tt.target); got != tt.want {
			t.Errorf("%s: got the location %d, want %d", tt.name, got, tt.want)
		}
	}
}

func TestResolveBasePath_LeadsIntoTheServersContainer(t *testing.T) {
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	socket, err := listener.File()
	listener.Close()
	if err != nil {
		t.Fatal(err)
	}
	volume, mountPoint := t.TempDir(), t.TempDir()
	server := exec.CommandContext(t.Context(), "sh", "-ec", `mount --bind "$0" "$1"; echo; exec sleep 600`,
		volume, mountPoint)
	server.ExtraFiles = []*os.File{socket}
	server.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS}
	ready, _ := server.StdoutPipe()
	err = server.Start()
	socket.Close()
	if err == nil {
		t.Cleanup(func() { _ = server.Wait() })
		_, err = ready.Read(make([]byte, 1))
	}
	if err != nil {
		t.Skip("cannot create a mount namespace:", err)
	}

	target := Target{IP: "127.0.0.1", HTTPPort: int64(listener.Addr().(*net.TCPAddr).Port), BasePath: mountPoint}
	path, err := ResolveBasePath(target.BasePath, target.IP, target.HTTPPort)
	if err != nil {
		t.Fatal(err)
	}
	for dir, want := range map[string]Location{path: SameDirectory, volume: SameDirectory, mountPoint: OtherDirectory} {
		if got := Locate(dir, target); got != want {
			t.Errorf("%s: got the location %d, want %d", dir, got, want)
		}
	}
	idOf := func(path string) (id StoreID) {
		dir, err := Open(path)
		if err == nil {
			id, err = dir.StoreID()
		}
		if err != nil {
			t.Fatal(err)
		}
		return id
	}
	if got, want := idOf(path), idOf(volume); got != want {
		t.Errorf("got the store ID %+v, want %+v", got, want)
	}
}
