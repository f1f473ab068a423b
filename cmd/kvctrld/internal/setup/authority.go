package setup

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"slices"
	"time"

	"go.yaml.in/yaml/v3"
)

const (
	caLifetime          = 10 * 365 * 24 * time.Hour
	certificateLifetime = 365 * 24 * time.Hour
	clockSkew           = time.Hour // how long before its creation a certificate becomes valid
	// renewalPeriod is how long before its end a certificate is replaced without being asked.
	renewalPeriod = certificateLifetime / 3

	caStateFile = "private/ca.yaml"
)

// The steps of a CA rotation. The user distributes the files after each, so that no machine ever sees a certificate
// from a CA that it does not trust.
const (
	stepStart  = "start"  // create a new CA, and trust both
	stepSwitch = "switch" // issue the certificates from the new CA
	stepFinish = "finish" // stop trusting the old CA
)

// caState is the content of private/ca.yaml. The CAs are numbered, and their files are never changed or deleted.
type caState struct {
	Newest   int    `yaml:"newest"`
	Rotation string `yaml:"rotation,omitempty"` // the last step of a rotation in progress
}

// advance takes a step of the rotation. Repeating the last step of a rotation in progress changes nothing.
func (s *caState) advance(step string) error {
	next := map[string]string{"": stepStart, stepStart: stepSwitch, stepSwitch: stepFinish}[s.Rotation]
	switch {
	case step == "" || step == s.Rotation:
		return nil
	case step != stepStart && step != stepSwitch && step != stepFinish:
		return inputErrorf("--rotate-ca is %q, want start, switch or finish", step)
	case step != next && s.Rotation == "":
		return inputErrorf("no CA rotation is in progress; begin one with --rotate-ca start")
	case step != next:
		return inputErrorf("the next step of the CA rotation is --rotate-ca %s", next)
	}
	s.Rotation = step
	switch step {
	case stepStart:
		s.Newest++
	case stepFinish:
		s.Rotation = ""
	}
	return nil
}

// inUse returns the numbers of the CAs that the machines trust, and of the CA that issues certificates.
func (s *caState) inUse() (trusted []int, issuer int) {
	previous := s.Newest - 1
	switch s.Rotation {
	case "":
		return []int{s.Newest}, s.Newest
	case stepStart:
		return []int{previous, s.Newest}, previous
	}
	return []int{previous, s.Newest}, s.Newest
}

// authority is the cluster's CA.
type authority struct {
	issuer tls.Certificate
	bundle []byte // the certificates of the CAs that the machines trust, in PEM
}

// replicaUsages let a replica both serve and connect to its peers.
var replicaUsages = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}

// keyPair is a certificate and its private key, in PEM.
type keyPair struct{ cert, key []byte }

// loadAuthority takes a step of the rotation, if step is not empty, and reads the CAs that are then in use. It creates
// a CA only for a new cluster and at the start of a rotation.
func loadAuthority(t *tree, isNew bool, step string, now time.Time) (*authority, error) {
	state := caState{Newest: 1}
	if !isNew {
		text, err := t.read(caStateFile)
		if err == nil {
			err = yaml.Unmarshal(text, &state)
		}
		if err != nil {
			return nil, damaged(t, caStateFile, err)
		}
	}
	previousNewest := state.Newest
	if err := state.advance(step); err != nil {
		return nil, err
	}
	trusted, issuer := state.inUse()
	a := new(authority)
	for _, n := range trusted {
		name := fmt.Sprintf("private/ca-%d", n)
		mayCreate := isNew || n > previousNewest
		pair, err := readKeyPair(t, name)
		if _, keyErr := t.read(name + ".key"); errors.Is(keyErr, fs.ErrNotExist) && mayCreate {
			pair, err = newCA(now)
			pair.write(t, name)
		}
		var ca tls.Certificate
		if err == nil {
			ca, err = tls.X509KeyPair(pair.cert, pair.key)
		}
		if err != nil {
			return nil, damaged(t, name+".*", err)
		}
		a.bundle = append(a.bundle, encodeCertificate(ca.Leaf.Raw)...)
		if n == issuer {
			a.issuer = ca
		}
	}
	text, err := encodeYAML(state)
	t.put(caStateFile, text)
	return a, err
}

// damaged returns the error for a file that cannot be created again without cutting off the running machines.
func damaged(t *tree, name string, err error) error {
	return fmt.Errorf("cannot use %s: %w; restore it from your backup of %s", t.path(name), err, t.dir)
}

func readKeyPair(t *tree, name string) (keyPair, error) {
	cert, certErr := t.read(name + ".crt")
	key, err := t.read(name + ".key")
	if err == nil {
		err = certErr
	}
	return keyPair{cert, key}, err
}

func (p keyPair) write(t *tree, name string) {
	t.put(name+".crt", p.cert)
	t.put(name+".key", p.key)
}

func newCA(now time.Time) (keyPair, error) {
	return sign(&x509.Certificate{
		// Some TLS libraries confuse CAs that have the same name.
		Subject:   pkix.Name{CommonName: "kvctrl CA " + rand.Text()[:8]},
		NotBefore: now.Add(-clockSkew), NotAfter: now.Add(caLifetime),
		KeyUsage: x509.KeyUsageCertSign,
		IsCA:     true, BasicConstraintsValid: true, MaxPathLenZero: true,
	}, nil)
}

// issue returns a new key and a certificate for the hosts. It does not outlive the CA.
func (a *authority) issue(name string, hosts []string, usages []x509.ExtKeyUsage, now time.Time) (keyPair, error) {
	caEnd := a.issuer.Leaf.NotAfter
	if now.After(caEnd) {
		return keyPair{}, inputErrorf("the CA expired on %s; replace it with --rotate-ca", caEnd.Format(time.DateOnly))
	}
	template := &x509.Certificate{
		Subject:   pkix.Name{CommonName: name},
		NotBefore: now.Add(-clockSkew), NotAfter: now.Add(min(certificateLifetime, caEnd.Sub(now))),
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           usages,
		BasicConstraintsValid: true,
	}
	for _, host := range hosts {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}
	return sign(template, &a.issuer)
}

// hasIssued reports whether pair comes from the issuing CA, and is for exactly these hosts, which are sorted.
func (a *authority) hasIssued(pair keyPair, hosts []string) bool {
	cert, err := tls.X509KeyPair(pair.cert, pair.key)
	if err != nil {
		return false
	}
	named := slices.Clone(cert.Leaf.DNSNames)
	for _, ip := range cert.Leaf.IPAddresses {
		named = append(named, ip.String())
	}
	slices.Sort(named)
	return cert.Leaf.CheckSignatureFrom(a.issuer.Leaf) == nil && slices.Equal(named, hosts)
}

// isDueForRenewal reports whether a certificate expires soon, and a new one would last longer.
func (a *authority) isDueForRenewal(pair keyPair, now time.Time) bool {
	cert, err := tls.X509KeyPair(pair.cert, pair.key)
	if err != nil {
		return true
	}
	end := cert.Leaf.NotAfter
	caEnd := a.issuer.Leaf.NotAfter
	return end.Sub(now) < renewalPeriod && end.Before(caEnd) && now.Before(caEnd)
}

// expiryWarning returns a warning if the CA ends too soon to issue certificates with their full lifetime, or else "".
func (a *authority) expiryWarning(now time.Time) string {
	end := a.issuer.Leaf.NotAfter
	if end.Sub(now) >= certificateLifetime {
		return ""
	}
	return fmt.Sprintf("the CA and all its certificates are valid only until %s; replace it with --rotate-ca: "+
		"docs/security.md#rotating-the-ca", end.Format(time.DateOnly))
}

// sign creates a key and its certificate. Without an issuer, the certificate is self-signed.
func sign(template *x509.Certificate, issuer *tls.Certificate) (keyPair, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return keyPair{}, err
	}
	parent, signer := template, crypto.PrivateKey(key)
	if issuer != nil {
		parent, signer = issuer.Leaf, issuer.PrivateKey
	}
	cert, err := x509.CreateCertificate(rand.Reader, template, parent, key.Public(), signer)
	if err != nil {
		return keyPair{}, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	return keyPair{encodeCertificate(cert), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})}, err
}

func encodeCertificate(der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}
