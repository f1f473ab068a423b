package cli

import (
	"archive/tar"
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/klauspost/compress/gzip"
)

// unpack extracts a .tar.gz archive into dir. Unlike tar, it writes runs of zeros as holes, which is much faster for a
// recorded data directory, because the write-ahead log preallocates 64 MiB.
func unpack(archive, dir string) error {
	file, err := os.Open(archive)
	if err != nil {
		return err
	}
	defer file.Close()
	plain, err := gzip.NewReader(file)
	if err != nil {
		return err
	}
	entries := tar.NewReader(plain)
	for {
		header, err := entries.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		path, mode := filepath.Join(dir, header.Name), header.FileInfo().Mode()
		switch {
		case !filepath.IsLocal(header.Name):
			err = fmt.Errorf("%s is outside the directory", header.Name)
		case mode.IsDir():
			err = errors.Join(os.MkdirAll(path, mode.Perm()), os.Chmod(path, mode.Perm()))
		case mode.IsRegular():
			err = writeSparse(path, header, entries)
		default:
			err = fmt.Errorf("%s is neither a file nor a directory", header.Name)
		}
		if err != nil {
			return err
		}
	}
}

// writeSparse creates the file that header describes, and skips the blocks of content that are all zeros.
func writeSparse(path string, header *tar.Header, content io.Reader) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, header.FileInfo().Mode().Perm())
	if err != nil {
		return err
	}
	defer file.Close()
	const blockSize = 64 << 10
	buffer, zeros := make([]byte, blockSize), make([]byte, blockSize)
	for offset := int64(0); offset < header.Size; offset += blockSize {
		block := buffer[:min(blockSize, header.Size-offset)]
		if _, err := io.ReadFull(content, block); err != nil {
			return err
		}
		if bytes.Equal(block, zeros[:len(block)]) {
			continue
		}
		if _, err := file.WriteAt(block, offset); err != nil {
			return err
		}
	}
	return errors.Join(file.Truncate(header.Size), os.Chtimes(path, header.ModTime, header.ModTime))
}
