package trace

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
)

const logPattern = "lookup_hashes_*.jsonl*"

// file is an input file.
type file struct {
	path string
	info os.FileInfo
	// server is the directory of a lookup log that has its original name, and otherwise the path.
	server      string
	inDirectory bool // the user named the directory and not the file
}

// ReadFiles reads request traces, or lookup logs. A directory is the lookup log of one MP server. progress, which may
// be nil, is called with the fraction of the input that has been read.
func ReadFiles(ctx context.Context, paths []string, format Format, progress func(float64)) (*Trace, error) {
	r := newReader(format)
	files, err := r.findFiles(paths)
	if err != nil {
		return nil, err
	}
	meter := &meter{ctx: ctx, progress: progress}
	for _, f := range files {
		meter.total += f.info.Size()
	}
	for _, f := range files {
		opened, err := os.Open(f.path)
		if errors.Is(err, os.ErrNotExist) && f.inDirectory {
			r.notef("%s was skipped, because it was removed while the log was read", f.path)
			continue
		}
		if err != nil {
			return nil, err
		}
		meter.file = opened
		err = r.read(meter, f)
		opened.Close()
		if err != nil {
			return nil, err
		}
	}
	return r.finish()
}

// findFiles returns the files that paths name, and registers the directories as servers.
func (r *reader) findFiles(paths []string) ([]file, error) {
	var files []file
	var seen []os.FileInfo
	for _, path := range paths {
		info, err := os.Stat(path)
		if err != nil {
			return nil, err
		}
		if slices.ContainsFunc(seen, func(other os.FileInfo) bool { return os.SameFile(info, other) }) {
			return nil, fmt.Errorf("%s is named twice", path)
		}
		seen = append(seen, info)
		if !info.IsDir() {
			server := path
			if isLogName(filepath.Base(path)) {
				server = filepath.Dir(path)
			}
			files = append(files, file{path: path, info: info, server: server})
			continue
		}
		logs, err := findLogs(filepath.Clean(path))
		if err != nil {
			return nil, err
		}
		if len(logs) == 0 {
			r.notef("%s is empty, and counts as a server that received no requests", path)
		}
		r.server(filepath.Clean(path))
		files = append(files, logs...)
	}
	return files, nil
}

func isLogName(name string) bool {
	matches, _ := filepath.Match(logPattern, name)
	return matches
}

// findLogs returns the log files in a directory. An MP server creates its first file with its first lookup, so an empty
// directory is no error.
func findLogs(dir string) ([]file, error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	var logs []file
	compressedCopies := map[string]bool{}
	for _, entry := range entries {
		if !isLogName(entry.Name()) || compressedCopies[entry.Name()] {
			continue
		}
		// While a file is being compressed, it exists under two names. The original sorts first.
		for _, extension := range []string{".gz", ".zst", ".bz2"} {
			compressedCopies[entry.Name()+extension] = true
		}
		path := filepath.Join(dir, entry.Name())
		info, err := os.Stat(path)
		if err != nil {
			return nil, err
		}
		logs = append(logs, file{path: path, info: info, server: dir, inDirectory: true})
	}
	if len(logs) == 0 && len(entries) > 0 {
		return nil, fmt.Errorf("%s has no lookup_hashes_*.jsonl files; to read the log directories or the traces "+
			"in it, use %s", dir, filepath.Join(dir, "*"))
	}
	return logs, nil
}

// meter reports the progress of reading, and stops it when its context ends.
type meter struct {
	ctx         context.Context
	progress    func(float64)
	file        io.Reader
	read, total int64 // total is too small for a pipe, and for a file that grows
}

func (m *meter) Read(p []byte) (int, error) {
	if m.ctx.Err() != nil {
		return 0, context.Cause(m.ctx)
	}
	n, err := m.file.Read(p)
	m.read += int64(n)
	if m.progress != nil && m.total > 0 {
		m.progress(min(1, float64(m.read)/float64(m.total)))
	}
	return n, err
}
