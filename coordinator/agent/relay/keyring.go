package relay

import (
	"cmp"
	"crypto/sha256"
	"crypto/subtle"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// maxCredentials limits the credentials that a keyring remembers.
	maxCredentials = 128
	// recheckAfter is how long the relay relies on a verdict without asking again. A server's heartbeats renew it
	// sooner.
	recheckAfter = 10 * time.Second
	// acceptanceTTL is how long an unused credential stays accepted while the cluster is reachable. It may have been
	// revoked since, so it must not be trusted in a later outage.
	acceptanceTTL = time.Minute
)

const headerAPIKey = "X-Lmcache-Api-Key"

// credential holds the two headers that can carry an API key.
type credential struct{ authorization, apiKey string }

// anonymous is the credential of a request without a key.
var anonymous credential

func (c credential) addTo(h http.Header) {
	if c.authorization != "" {
		h.Set("Authorization", c.authorization)
	}
	if c.apiKey != "" {
		h.Set(headerAPIKey, c.apiKey)
	}
}

// fingerprint identifies a credential on disk without revealing it.
func (c credential) fingerprint() string {
	return fmt.Sprintf("%x", sha256.Sum256([]byte(c.authorization+"\n"+c.apiKey)))
}

// verdict says whether the cluster lets a credential send events. If the replicas disagree, the highest one counts.
type verdict int

const (
	unverified verdict = iota
	unauthorized
	forbidden
	accepted
)

func (v verdict) isRejection() bool { return v == unauthorized || v == forbidden }

// keyring remembers the credentials of the MP servers, and the cluster's verdicts on them. It is never written to disk.
type keyring struct {
	key        string     // Options.Key
	configured credential // of key

	mu      sync.Mutex
	records []keyRecord // least recently used first
}

type keyRecord struct {
	credential
	verdict   verdict
	checkedAt time.Time
}

func newKeyring(key string) *keyring {
	if key == "" {
		return &keyring{}
	}
	return &keyring{key: key, configured: credential{authorization: "Bearer " + key}}
}

// credentialOf returns a request's credential, and whether it is the configured key.
func (k *keyring) credentialOf(h http.Header) (c credential, isConfigured bool) {
	c = credential{authorization: h.Get("Authorization"), apiKey: h.Get(headerAPIKey)}
	isKey := func(text string) bool { return subtle.ConstantTimeCompare([]byte(text), []byte(k.key)) == 1 }
	scheme, token, _ := strings.Cut(c.authorization, " ")
	if k.key != "" && (isKey(c.apiKey) || strings.EqualFold(scheme, "Bearer") && isKey(token)) {
		return k.configured, true
	}
	return c, false
}

// record stores the result of a check, and returns the verdict that now applies. If the cluster has not responded, the
// previous one stands.
func (k *keyring) record(c credential, v verdict) verdict {
	k.mu.Lock()
	defer k.mu.Unlock()
	for i, r := range k.records {
		if v != unverified && r.verdict == accepted && time.Since(r.checkedAt) > acceptanceTTL {
			k.records[i].verdict = unverified
		}
	}
	r := k.touchLocked(c)
	r.verdict = cmp.Or(v, r.verdict)
	r.checkedAt = time.Now()
	return r.verdict
}

// remember makes a credential known to find.
func (k *keyring) remember(c credential) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.touchLocked(c)
}

// touchLocked moves a credential's record to the end of the list, or creates it there.
func (k *keyring) touchLocked(c credential) *keyRecord {
	record := keyRecord{credential: c}
	if i := k.indexLocked(c); i >= 0 {
		record = k.records[i]
		k.records = slices.Delete(k.records, i, i+1)
	} else if len(k.records) == maxCredentials { // Wrong keys must not displace the servers' keys.
		i := max(0, slices.IndexFunc(k.records, func(r keyRecord) bool { return r.verdict != accepted }))
		k.records = slices.Delete(k.records, i, i+1)
	}
	k.records = append(k.records, record)
	return &k.records[len(k.records)-1]
}

func (k *keyring) indexLocked(c credential) int {
	return slices.IndexFunc(k.records, func(r keyRecord) bool { return r.credential == c })
}

// recentVerdict returns the verdict on a credential, or false if it is time to ask the cluster.
func (k *keyring) recentVerdict(c credential) (verdict, bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if i := k.indexLocked(c); i >= 0 && time.Since(k.records[i].checkedAt) < recheckAfter {
		return k.records[i].verdict, true
	}
	return unverified, false
}

// own returns the credential for the relay's own requests, and whether the cluster has accepted it. That is the
// configured key, unless only another one is known to work, as during a rotation.
func (k *keyring) own() (c credential, isAccepted bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	c = k.configured
	for _, r := range k.records {
		if r.verdict != accepted || r.credential == anonymous {
			continue
		}
		c = r.credential
		isAccepted = true
		if c == k.configured {
			break
		}
	}
	return c, isAccepted
}

// hasOtherKey reports whether the cluster has accepted a key other than the configured one.
func (k *keyring) hasOtherKey() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return slices.ContainsFunc(k.records, func(r keyRecord) bool {
		return r.verdict == accepted && r.credential != anonymous && r.credential != k.configured
	})
}

// find returns the credential with a fingerprint. After a restart, it is unknown until its owner presents it again.
func (k *keyring) find(fingerprint string) (credential, bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, r := range append([]keyRecord{{credential: anonymous}, {credential: k.configured}}, k.records...) {
		if r.fingerprint() == fingerprint {
			return r.credential, true
		}
	}
	return anonymous, false
}
