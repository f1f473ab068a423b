package diskscan

import (
	"net"
	"path/filepath"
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
	for _, tt := range []struct {
		name   string
		target Target
		want   Location
	}{
		{"visible process", Target{IP: "127.0.0.1", HTTPPort: port, BasePath: dir}, SameDirectory},
		{"visible process, relative path", Target{IP: "127.0.0.1", HTTPPort: port, BasePath: name}, SameDirectory},
		{"visible process, other path", Target{IP: "127.0.0.1", HTTPPort: port, BasePath: parent}, OtherDirectory},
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
