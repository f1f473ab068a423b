// Package contentcoding recognizes compressed HTTP request bodies, and expands those in zstd within a memory limit.
package contentcoding

import (
	"bytes"
	"fmt"
	"net/http"
	"strings"
)

// Zstd is the Content-Encoding with which agents send cache events.
const Zstd = "zstd"

// Of returns the Content-Encoding of a request in lower case, or "" if its body is not encoded.
func Of(r *http.Request) string {
	coding := strings.ToLower(strings.Join(r.Header["Content-Encoding"], ", "))
	// Some clients put their character set into this header by mistake. LMCache ignores it.
	if r.ContentLength == 0 || coding == "identity" || coding == "utf-8" || coding == "utf8" {
		return ""
	}
	return coding
}

// Unsupported returns the error for a Content-Encoding that the receiver does not accept.
func Unsupported(coding string) error {
	return fmt.Errorf("unsupported Content-Encoding %.40q: send the body uncompressed", coding)
}

// MagicBytes is how much of a body CheckPlain needs.
const MagicBytes = 4

// magics are the first bytes of HTTP's content codings. No JSON text or MessagePack map begins with them.
var magics = []struct{ prefix, format string }{
	{"\x1f\x8b", "gzip"}, {"\x28\xb5\x2f\xfd", Zstd}, {"\x78\x9c", "deflate"},
}

// CheckPlain returns an error if a body that should be uncompressed begins like a compressed file.
func CheckPlain(body []byte) error {
	for _, magic := range magics {
		if bytes.HasPrefix(body, []byte(magic.prefix)) {
			return fmt.Errorf("it is compressed with %s; send it uncompressed", magic.format)
		}
	}
	return nil
}
