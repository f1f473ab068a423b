// Package textfile reads the text files that users write. It is the only place that converts their encoding.
package textfile

import (
	"fmt"
	"io"
	"os"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// ConfigMiB is the limit for configuration files, token files and pod maps.
const ConfigMiB = 64

// NewReader returns a reader that removes a byte-order mark from r, and converts UTF-16 to UTF-8 if the mark indicates
// UTF-16. Input without a mark is unchanged.
func NewReader(r io.Reader) io.Reader {
	return transform.NewReader(r, unicode.BOMOverride(transform.Nop))
}

// Read returns the text of a file, as NewReader decodes it. It fails if the text has more than maxMiB mebibytes.
func Read(name string, maxMiB int) ([]byte, error) {
	f, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	text, err := io.ReadAll(io.LimitReader(NewReader(f), int64(maxMiB)<<20+1))
	if len(text) > maxMiB<<20 {
		return nil, fmt.Errorf("%s is larger than %d MiB", name, maxMiB)
	}
	return text, err
}
