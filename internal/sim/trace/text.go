package trace

import (
	"bufio"
	"bytes"
	"compress/bzip2"
	"compress/gzip"
	"errors"
	"fmt"
	"io"

	"github.com/klauspost/compress/zstd"

	"github.com/kvctrl/kvctrl/internal/osutil/textfile"
)

// decodeText returns the content of a file as UTF-8, without compression. The caller must close the result.
func decodeText(file io.Reader) (io.ReadCloser, error) {
	content, err := decompress(bufio.NewReaderSize(file, 64<<10))
	if err != nil {
		return nil, err
	}
	return struct {
		io.Reader
		io.Closer
	}{textfile.NewReader(content), content}, nil
}

func decompress(file *bufio.Reader) (io.ReadCloser, error) {
	head, err := file.Peek(4)
	switch {
	case err != nil && !errors.Is(err, io.EOF):
		return nil, err
	case bytes.HasPrefix(head, []byte("\x1f\x8b")):
		content, err := gzip.NewReader(file)
		return content, explainReadError(err)
	case bytes.HasPrefix(head, []byte("\x28\xb5\x2f\xfd")):
		content, err := zstd.NewReader(file, zstd.WithDecoderConcurrency(1))
		if err != nil {
			return nil, err
		}
		return content.IOReadCloser(), nil
	case bytes.HasPrefix(head, []byte("BZh")):
		return io.NopCloser(bzip2.NewReader(file)), nil
	}
	return io.NopCloser(file), nil
}

func explainReadError(err error) error {
	if errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("the compressed file is incomplete (%w); is it still being written or copied?", err)
	}
	return err
}
