package diskscan

import (
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// Location is what the scan's machine shows about the relation between a directory and a server's base_path.
type Location uint8

const (
	// UnknownLocation means that the server runs elsewhere, or that its base_path is unknown or does not exist here.
	UnknownLocation Location = iota
	// OtherDirectory means that the base_path is another directory.
	OtherDirectory
	// SamePath means that the server runs on this machine or in this pod, and that its base_path names the directory
	// here. That is only a hint, because the server's container can have another volume at that path.
	SamePath
	// SameDirectory means that the base_path names the directory for the server's own process, as /proc or a
	// Probe has shown.
	SameDirectory
)

func (l Location) hasBasePath() bool { return l == SamePath || l == SameDirectory }

// Locate compares a directory with the base_path of a target.
func Locate(dir string, target Target) Location {
	scanned, err := parsePath(dir).stat()
	if err != nil || target.BasePath == "" || !isLocal(parseIP(target.IP)) {
		return UnknownLocation
	}
	resolved, err := ResolveBasePath(target.BasePath, target.IP, target.HTTPPort)
	if err != nil {
		return UnknownLocation
	}
	basePath := parsePath(resolved)
	switch used, err := basePath.stat(); {
	case err != nil:
		return UnknownLocation
	case !os.SameFile(scanned, used):
		return OtherDirectory
	case basePath.root == "":
		return SamePath
	}
	return SameDirectory
}

// ResolveBasePath returns the path at which Open finds the base_path of the server at an address. It leads through
// /proc if this process may inspect the server's, and is otherwise the base_path itself.
func ResolveBasePath(basePath, ip string, httpPort int64) (string, error) {
	if process := findListener(parseIP(ip), httpPort); process != "" {
		root, rootErr := os.Readlink(process + "/root")
		workDir, workDirErr := os.Readlink(process + "/cwd")
		switch {
		case rootErr != nil:
		case filepath.IsAbs(basePath):
			return process + "/root" + basePath, nil
		case workDirErr == nil:
			return process + "/root" + filepath.Join("/", strings.TrimPrefix(workDir, root), basePath), nil
		}
	}
	if filepath.IsAbs(basePath) {
		return basePath, nil
	}
	return "", fmt.Errorf("base_path %q is relative, and the server's working directory is unknown; "+
		"give the server an absolute path", basePath)
}

func parseIP(text string) net.IP { return net.ParseIP(strings.Trim(text, "[]")) }

func isLocal(ip net.IP) bool {
	addrs, _ := net.InterfaceAddrs()
	return ip.IsLoopback() || slices.ContainsFunc(addrs, func(addr net.Addr) bool {
		network, ok := addr.(*net.IPNet)
		return ok && network.IP.Equal(ip)
	})
}

// listeningSockets returns the sockets that accept connections to an address, as links in /proc name them.
func listeningSockets(ip net.IP, port int64) (sockets []string) {
	const addressField, stateField, inodeField, stateListening = 1, 3, 9, "0A"
	var addresses []string
	for _, bound := range []net.IP{ip.To4(), ip.To16(), net.IPv4zero.To4(), net.IPv6zero} {
		var address strings.Builder
		for word := range slices.Chunk(bound, 4) {
			fmt.Fprintf(&address, "%08X", binary.NativeEndian.Uint32(word))
		}
		addresses = append(addresses, fmt.Sprintf("%s:%04X", &address, port))
	}
	for _, table := range []string{"/proc/net/tcp", "/proc/net/tcp6"} {
		text, _ := os.ReadFile(table)
		for line := range strings.Lines(string(text)) {
			fields := strings.Fields(line)
			if len(fields) > inodeField && fields[stateField] == stateListening &&
				slices.Contains(addresses, fields[addressField]) {
				sockets = append(sockets, "socket:["+fields[inodeField]+"]")
			}
		}
	}
	return sockets
}

// findListener returns the directory in /proc of a process that accepts connections to an address, or "".
func findListener(ip net.IP, port int64) string {
	if !isLocal(ip) {
		return ""
	}
	sockets := listeningSockets(ip, port)
	if len(sockets) == 0 {
		return ""
	}
	processes, _ := filepath.Glob("/proc/[0-9]*")
	for _, process := range processes {
		descriptors, _ := filepath.Glob(process + "/fd/*")
		for _, descriptor := range descriptors {
			if link, _ := os.Readlink(descriptor); slices.Contains(sockets, link) {
				return process
			}
		}
	}
	return ""
}
