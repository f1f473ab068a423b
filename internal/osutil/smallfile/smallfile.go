// Package smallfile reads the files that a user names in a setting, with a size limit.
package smallfile

import (
	"fmt"
	"io"
	"os"
)

// ConfigMiB is the limit for configuration files, token files and pod maps.
const ConfigMiB = 64

// Read is like os.ReadFile, but fails if the file has more than maxMiB mebibytes.
func Read(name string, maxMiB int) ([]byte, error) {
	f, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	content, err := io.ReadAll(io.LimitReader(f, int64(maxMiB)<<20+1))
	if len(content) > maxMiB<<20 {
		return nil, fmt.Errorf("%s is larger than %d MiB", name, maxMiB)
	}
	return content, err
}
