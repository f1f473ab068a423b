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
	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/encoding/unicode/utf32"
)

// unsupportedFiles are recognized by their signatures, so that the error can name them.
var unsupportedFiles = []struct {
	offset           int
	signature, cause string
}{
	{0, "\xfd7zXZ\x00", "is compressed with xz; decompress it, or use gzip, zstd or bzip2"},
	{0, "\x04\x22\x4d\x18", "is compressed with lz4; decompress it, or use gzip, zstd or bzip2"},
	{0, "PK\x03\x04", "is a zip archive; extract it"},
	{0, "7z\xbc\xaf", "is a 7z archive; extract it"},
	{257, "ustar", "is a tar archive; extract it"},
	{0, "PAR1", "is in Parquet format; export it as JSON Lines"},
}

// byteOrderMarks lists UTF-32 first, because its little-endian mark begins with that of UTF-16.
var byteOrderMarks = []struct {
	mark     string
	encoding encoding.Encoding
}{
	{"\xff\xfe\x00\x00", utf32.UTF32(utf32.LittleEndian, utf32.UseBOM)},
	{"\x00\x00\xfe\xff", utf32.UTF32(utf32.BigEndian, utf32.UseBOM)},
	{"\xff\xfe", unicode.UTF16(unicode.LittleEndian, unicode.UseBOM)},
	{"\xfe\xff", unicode.UTF16(unicode.BigEndian, unicode.UseBOM)},
}

// decodeText returns the content of a file as UTF-8, without compression. The caller must close the result.
func decodeText(file io.Reader) (io.ReadCloser, error) {
	content, err := decompress(bufio.NewReader(file))
	if err != nil {
		return nil, err
	}
	text, err := toUTF8(bufio.NewReader(content))
	if err != nil {
		content.Close()
		return nil, err
	}
	return struct {
		io.Reader
		io.Closer
	}{text, content}, nil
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

func toUTF8(content *bufio.Reader) (io.Reader, error) {
	head, err := content.Peek(512)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, explainReadError(err)
	}
	isBinary := bytes.IndexByte(head, 0) >= 0
	for _, f := range unsupportedFiles {
		if f.offset > 0 && !isBinary {
			continue // JSON can have any word at that offset.
		}
		if bytes.HasPrefix(head[min(f.offset, len(head)):], []byte(f.signature)) {
			return nil, errors.New("the file " + f.cause)
		}
	}
	for _, bom := range byteOrderMarks {
		if bytes.HasPrefix(head, []byte(bom.mark)) {
			return bom.encoding.NewDecoder().Reader(content), nil
		}
	}
	if bytes.IndexByte(head[:min(len(head), 16)], 0) >= 0 {
		return nil, errors.New("the file is binary, or UTF-16 without a byte-order mark; save it as UTF-8")
	}
	return content, nil
}

func explainReadError(err error) error {
	if errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("the compressed file is incomplete (%w); is it still being written or copied?", err)
	}
	return err
}
