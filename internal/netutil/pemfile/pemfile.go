// Package pemfile reads certificates and keys, with a size limit.
package pemfile

import (
	"crypto/tls"

	"github.com/kvctrl/kvctrl/internal/osutil/textfile"
)

// maxMiB is about twenty times the size of a system's whole CA bundle.
const maxMiB = 4

// Read returns the text of a PEM file.
func Read(name string) ([]byte, error) { return textfile.Read(name, maxMiB) }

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
