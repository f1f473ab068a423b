package boltlog

import (
	"io"
	"os"
)

// Preload reads the file at path sequentially, so that the operating system caches it. At startup, raft reads every
// entry after the newest snapshot, and bbolt maps the file with readahead disabled. Without a warm cache, as after a
// reboot, each 4 KiB page of the log would cost one disk request.
//
// Preload is only an optimization, so it ignores errors. Open reports them.
func Preload(path string) {
	file, err := os.Open(path)
	if err != nil {
		return
	}
	defer file.Close()
	const bufferBytes = 1 << 20
	// The wrappers hide the WriteTo and ReadFrom methods, which would use a smaller buffer.
	_, _ = io.CopyBuffer(struct{ io.Writer }{io.Discard}, struct{ io.Reader }{file}, make([]byte, bufferBytes))
}
