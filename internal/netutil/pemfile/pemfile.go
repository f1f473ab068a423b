// Package pemfile reads certificates and keys, with a size limit.
package pemfile

import (
	"crypto/tls"
	"fmt"
	"io"
	"os"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// maxBytes is about twenty times the size of a system's whole CA bundle.
const maxBytes = 4 << 20

// Read returns the text of a PEM file, which may begin with a byte-order mark for UTF-8 or UTF-16.
func Read(name string) ([]byte, error) {
	f, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	text, err := io.ReadAll(io.LimitReader(transform.NewReader(f, unicode.BOMOverride(transform.Nop)), maxBytes+1))
	if len(text) > maxBytes {
		return nil, fmt.Errorf("%s is larger than %d MiB, which is too large for a PEM file", name, maxBytes>>20)
	}
	return text, err
}

// LoadKeyPair is like tls.LoadX509KeyPair, but uses Read.
func LoadKeyPair(certFile, keyFile string) (tls.Certificate, error) {
	cert, err := Read(certFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	key, err := Read(keyFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	return tls.X509KeyPair(cert, key)
}
