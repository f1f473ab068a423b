package diskscan

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
)

// ResolveBasePath returns the absolute form of the base_path of the server at a local address. A relative path starts
// at the server's working directory, which only /proc can tell.
func ResolveBasePath(basePath, ip string, httpPort int64) (string, error) {
	if filepath.IsAbs(basePath) {
		return basePath, nil
	}
	if local := net.ParseIP(strings.Trim(ip, "[]")); isLocal(local) {
		if process := findOwner(listeningSockets(local, httpPort)); process != "" {
			if workDir, err := os.Readlink(filepath.Join(process, "cwd")); err == nil {
				return filepath.Join(workDir, basePath), nil
			}
		}
	}
	return "", fmt.Errorf("base_path %q is relative, and the server's working directory is unknown; "+
		"give the server an absolute path", basePath)
}
