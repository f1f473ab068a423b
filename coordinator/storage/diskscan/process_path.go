package diskscan

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
)

// maxLinks is the number of symbolic links that Linux follows in one path.
const maxLinks = 40

var processRoot = regexp.MustCompile(`^(/proc/[0-9]+/root)(/.*)$`)

// processPath is a path as one process sees it. A server in a container has other mounts than the scan.
type processPath struct {
	// root is /proc/PID/root, or "" for this process.
	root, path string
}

// parsePath splits a path that may begin with /proc/PID/root.
func parsePath(path string) processPath {
	if match := processRoot.FindStringSubmatch(path); match != nil {
		return processPath{root: match[1], path: match[2]}
	}
	return processPath{path: path}
}

func (p processPath) String() string { return p.root + p.path }

func (p processPath) join(name string) processPath {
	return processPath{root: p.root, path: p.path + "/" + name}
}

// hasExited reports whether the process is gone, and its view with it.
func (p processPath) hasExited() bool {
	_, err := os.Stat(p.root + "/")
	return err != nil
}

// resolve returns the path without symbolic links. The kernel cannot do this for another process, because it would
// follow an absolute link from this process's root.
func (p processPath) resolve() (processPath, error) {
	if p.root == "" {
		path, err := filepath.EvalSymlinks(p.path)
		return processPath{path: path}, err
	}
	resolved := "/"
	rest := p.path
	links := 0
	for rest != "" {
		var name string
		name, rest, _ = strings.Cut(rest, "/")
		next := filepath.Join(resolved, name)
		info, err := os.Lstat(p.root + next)
		if err != nil {
			return p, err
		}
		if info.Mode()&fs.ModeSymlink == 0 {
			resolved = next
			continue
		}
		links++
		if links > maxLinks {
			return p, &fs.PathError{Op: "open", Path: p.String(), Err: syscall.ELOOP}
		}
		target, err := os.Readlink(p.root + next)
		if err != nil {
			return p, err
		}
		if filepath.IsAbs(target) {
			resolved = "/"
		}
		rest = target + "/" + rest
	}
	return processPath{root: p.root, path: resolved}, nil
}

// stat is os.Stat as the process would perform it.
func (p processPath) stat() (fs.FileInfo, error) {
	resolved, err := p.resolve()
	if err != nil {
		return nil, err
	}
	return os.Stat(resolved.String())
}
