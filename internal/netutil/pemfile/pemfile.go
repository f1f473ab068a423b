// Package pemfile reads certificates and keys, with a size limit.
package pemfile

import (
	"crypto/tls"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/kvctrl/kvctrl/internal/osutil/smallfile"
)

// maxMiB is about twenty times the size of a system's whole CA bundle.
const maxMiB = 4

// Read returns the text of a PEM file, which may begin with a byte-order mark for UTF-8 or UTF-16.
func Read(name string) ([]byte, error) {
	text, err := smallfile.Read(name, maxMiB)
	if err != nil {
		return nil, err
	}
	text, _, err = transform.Bytes(unicode.BOMOverride(transform.Nop), text)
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
