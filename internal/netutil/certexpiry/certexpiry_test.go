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
	// cert returns a certificate that expires after the remaining time. Those with the same name have the same key.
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

	// A warning begins in the last tenth of a lifetime, but at most 30 days before its end.
	var (
		leaf    = cert("leaf", "root", year, 90*day)
		daily   = cert("leaf", "root", day, 8*time.Hour)
		root    = cert("root", "root", 10*year, year)
		oldRoot = cert("root", "root", 10*year, 3*day)
		other   = cert("other", "other", year, 2*day)
	)

	for name, tt := range map[string]struct {
		chain   [][]byte // what the port presents
		files   [][]byte // its CA files
		end     time.Duration
		warning string // the CA's subject, "leaf", or "" for none
	}{
		"healthy": {
			chain: [][]byte{leaf}, files: [][]byte{file(root)},
			end: 90 * day,
		},
		"last week, without CA file": {
			chain: [][]byte{cert("leaf", "root", year, 6*day)}, files: [][]byte{nil},
			end: 6 * day, warning: "leaf",
		},
		"last month": {
			chain: [][]byte{cert("leaf", "root", year, 29*day)},
			end:   29 * day, warning: "leaf",
		},
		"before automatic renewal": {
			chain: [][]byte{cert("leaf", "root", 90*day, 29*day)},
			end:   29 * day,
		},
		"short-lived": {
			chain: [][]byte{daily}, files: [][]byte{file(root)},
			end: 8 * time.Hour,
		},
		"short-lived and overdue": {
			chain: [][]byte{cert("leaf", "root", day, time.Hour)},
			end:   time.Hour, warning: "leaf",
		},
		"CA expires": {
			chain: [][]byte{leaf}, files: [][]byte{file(oldRoot)},
			end: 3 * day, warning: "CN=root",
		},
		"CA has expired": {
			chain: [][]byte{leaf}, files: [][]byte{file(cert("root", "root", year, -day))},
			end: -day, warning: "CN=root",
		},
		"CA of a short-lived certificate expires": {
			chain: [][]byte{daily}, files: [][]byte{file(oldRoot)},
			end: 8 * time.Hour, warning: "CN=root",
		},
		"intermediate expires": {
			chain: [][]byte{cert("leaf", "mid", year, 90*day), cert("mid", "root", year, day)},
			files: [][]byte{file(root)},
			end:   day, warning: "CN=mid",
		},
		"CA was renewed": {
			chain: [][]byte{leaf}, files: [][]byte{file(oldRoot, root)},
			end: 90 * day,
		},
		"unused CA expires": {
			chain: [][]byte{leaf}, files: [][]byte{file(other, root)},
			end: 90 * day,
		},
		"the clients' CA expires": {
			chain: [][]byte{leaf}, files: [][]byte{file(other), file(root)},
			end: 2 * day, warning: "CN=other",
		},
		"new CA has issued nothing": {
			chain: [][]byte{leaf}, files: [][]byte{file(oldRoot, cert("new", "new", year, year))},
			end: 3 * day, warning: "CN=root",
		},
		"CAs sign each other": {
			chain: [][]byte{leaf, cert("root", "mid", year, year), cert("mid", "root", year, year)},
			end:   90 * day,
		},
	} {
		t.Run(name, func(t *testing.T) {
			e := Of(tt.chain, tt.files...)
			warning := ""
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
