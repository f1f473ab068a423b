package certexpiry

import (
	"cmp"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"testing"
	"time"
)

const (
	day  = 24 * time.Hour
	year = 365 * day
)

func TestOf(t *testing.T) {
	now := time.Now().Truncate(time.Second)
	key := func(name string) ed25519.PrivateKey {
		seed := sha256.Sum256([]byte(name))
		return ed25519.NewKeyFromSeed(seed[:])
	}
	// Certificates with the same name have the same key.
	cert := func(name, issuer string, lifetime, remaining time.Duration) []byte {
		der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
			Subject: pkix.Name{CommonName: name}, IsCA: name != "leaf", BasicConstraintsValid: true,
			NotBefore: now.Add(remaining - lifetime), NotAfter: now.Add(remaining),
		}, &x509.Certificate{Subject: pkix.Name{CommonName: issuer}}, key(name).Public(), key(issuer))
		if err != nil {
			t.Fatal(err)
		}
		return der
	}
	file := func(certs ...[]byte) (text []byte) {
		for _, der := range certs {
			text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
		}
		return text
	}
	leaf, daily := cert("leaf", "root", year, 90*day), cert("leaf", "root", day, 8*time.Hour)
	root, oldRoot := cert("root", "root", 10*year, year), cert("root", "root", 10*year, 3*day)
	other := cert("other", "other", year, 2*day)

	for name, tt := range map[string]struct {
		chain, files [][]byte
		end          time.Duration
		warning      string // the CA's subject, "leaf", or "" for none
	}{
		"healthy":                    {[][]byte{leaf}, [][]byte{file(root)}, 90 * day, ""},
		"last week, without CA file": {[][]byte{cert("leaf", "root", year, 6*day)}, [][]byte{nil}, 6 * day, "leaf"},
		"last month":                 {[][]byte{cert("leaf", "root", year, 29*day)}, nil, 29 * day, "leaf"},
		"before automatic renewal":   {[][]byte{cert("leaf", "root", 90*day, 29*day)}, nil, 29 * day, ""},
		"short-lived":                {[][]byte{daily}, [][]byte{file(root)}, 8 * time.Hour, ""},
		"short-lived and overdue":    {[][]byte{cert("leaf", "root", day, time.Hour)}, nil, time.Hour, "leaf"},
		"CA expires":                 {[][]byte{leaf}, [][]byte{file(oldRoot)}, 3 * day, "CN=root"},
		"CA has expired": {[][]byte{leaf}, [][]byte{file(cert("root", "root", year, -day))},
			-day, "CN=root"},
		"CA of a short-lived certificate expires": {[][]byte{daily}, [][]byte{file(oldRoot)}, 8 * time.Hour, "CN=root"},
		"intermediate expires": {[][]byte{cert("leaf", "mid", year, 90*day), cert("mid", "root", year, day)},
			[][]byte{file(root)}, day, "CN=mid"},
		"CA was renewed":          {[][]byte{leaf}, [][]byte{file(oldRoot, root)}, 90 * day, ""},
		"unused CA expires":       {[][]byte{leaf}, [][]byte{file(other, root)}, 90 * day, ""},
		"the clients' CA expires": {[][]byte{leaf}, [][]byte{file(other), file(root)}, 2 * day, "CN=other"},
		"new CA has issued nothing": {[][]byte{leaf}, [][]byte{file(oldRoot, cert("new", "new", year, year))},
			3 * day, "CN=root"},
		"CAs sign each other": {[][]byte{leaf, cert("root", "mid", year, year), cert("mid", "root", year, year)},
			nil, 90 * day, ""},
	} {
		t.Run(name, func(t *testing.T) {
			e, warning := Of(tt.chain, tt.files...), ""
			if e.Warning.IsDue(now) {
				warning = cmp.Or(e.Warning.CA, "leaf")
			}
			if e.End.Sub(now) != tt.end || warning != tt.warning {
				t.Errorf("got an end in %s and a warning about %q, want %s and %q",
					e.End.Sub(now), warning, tt.end, tt.warning)
			}
		})
	}
}
