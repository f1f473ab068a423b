// Package certexpiry determines when a TLS port will stop working because a certificate expires, whether that is its
// own, an intermediate or a CA's, and from when to warn about it.
package certexpiry

import (
	"bytes"
	"crypto/x509"
	"encoding/pem"
	"slices"
	"time"
)

// A warning starts in the last tenth of a certificate's lifetime, by when automatic renewal is overdue, but no earlier
// than 30 days before its end.
const (
	warningFraction  = 10
	maxWarningPeriod = 30 * 24 * time.Hour
)

// Expiry describes the certificates that a port depends on. The zero value stands for a port without TLS.
type Expiry struct {
	End     time.Time // when the first of them expires
	Warning Warning   // the first warning, which can be about a CA that expires after a short-lived certificate
}

// Warning announces the expiry of one certificate.
type Warning struct {
	From, End time.Time
	CA        string // the subject, if it is the certificate of a CA
}

// IsDue reports whether the warning has started.
func (w Warning) IsDue(now time.Time) bool { return !w.From.IsZero() && !now.Before(w.From) }

// Of returns the expiry of a port that presents a chain, in DER, and trusts the CA files with the given PEM contents.
//
// It covers the port's certificate and its issuers, as far as they are in the chain or the files. A CA that has been
// superseded or has issued nothing in the chain does not count, but every file needs one CA that is still valid.
func Of(chain [][]byte, caFiles ...[]byte) Expiry {
	presented, err := x509.ParseCertificates(slices.Concat(chain...))
	if err != nil || len(presented) == 0 {
		return Expiry{}
	}
	issuers := presented[1:]
	var needed []*x509.Certificate
	for _, file := range caFiles {
		if cas := parsePEM(file); len(cas) > 0 {
			issuers = append(issuers, cas...)
			needed = append(needed, slices.MaxFunc(cas, byEnd))
		}
	}
	needed = append(needed, longestLivedChain(presented[0], issuers)...)

	e := Expiry{End: slices.MinFunc(needed, byEnd).NotAfter}
	for _, c := range needed {
		period := min(maxWarningPeriod, c.NotAfter.Sub(c.NotBefore)/warningFraction)
		if from := c.NotAfter.Add(-period); e.Warning.From.IsZero() || from.Before(e.Warning.From) {
			e.Warning = Warning{From: from, End: c.NotAfter}
			if c.IsCA && !c.Equal(presented[0]) {
				e.Warning.CA = c.Subject.String()
			}
		}
	}
	return e
}

// longestLivedChain returns c and its issuers. Where there are several, as after a CA was renewed with the same key,
// it chooses the chain that stays valid the longest. Unlike x509.Verify, it also finds chains that have expired.
func longestLivedChain(c *x509.Certificate, candidates []*x509.Certificate) []*x509.Certificate {
	if bytes.Equal(c.RawIssuer, c.RawSubject) && c.CheckSignatureFrom(c) == nil {
		return []*x509.Certificate{c}
	}
	var best []*x509.Certificate
	for _, issuer := range candidates {
		if !bytes.Equal(c.RawIssuer, issuer.RawSubject) || c.CheckSignatureFrom(issuer) != nil {
			continue
		}
		chain := longestLivedChain(issuer, slices.DeleteFunc(slices.Clone(candidates), issuer.Equal))
		if best == nil || byEnd(slices.MinFunc(chain, byEnd), slices.MinFunc(best, byEnd)) > 0 {
			best = chain
		}
	}
	return append(best, c)
}

func byEnd(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }

// parsePEM returns the certificates that a certificate pool would take from a file.
func parsePEM(file []byte) (all []*x509.Certificate) {
	for block, rest := pem.Decode(file); block != nil; block, rest = pem.Decode(rest) {
		if c, err := x509.ParseCertificate(block.Bytes); err == nil && block.Type == "CERTIFICATE" {
			all = append(all, c)
		}
	}
	return all
}
