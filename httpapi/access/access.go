// Package access implements authentication and rate limiting for the REST API: the roles, the API tokens of
// --auth-file, and a per-client rate limiter. Everything in the package is safe for concurrent use.
package access

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/encoding/yamlfile"
	"github.com/kvctrl/kvctrl/internal/osutil/reload"
	"github.com/kvctrl/kvctrl/internal/osutil/textfile"
)

// Role is a permission level. A higher role includes the permissions of all lower roles.
type Role uint8

// The roles, in ascending order. Open needs no token.
const (
	Open Role = iota
	Read
	Operate
	Admin
)

var roles = []string{"open", "read", "operate", "admin"}

// String returns the role's name, as used in the auth file and in messages.
func (r Role) String() string { return roles[r] }

// RoleOf parses the name of a role that a token can have. It returns false for unknown names and for "open".
func RoleOf(name string) (Role, bool) {
	i := slices.Index(roles, name)
	return Role(max(i, 0)), i > 0
}

// Caller is an authenticated client.
type Caller struct {
	Name string // the token's name in the auth file; "" for an API key
	Role Role
	// QueryOnly is true for a token with the role "query". Its Role is Read, but it may use only the routes with which
	// routers look up a prompt.
	QueryOnly bool
}

// queryRole is the name of the role for routers. It is not a Role, because the values of those are fixed.
const queryRole = "query"

// HeaderKey is the header in which LMCache sends its API key. It is an alternative to "Authorization: Bearer".
const HeaderKey = "X-LMCache-API-Key"

// Options configure an Authenticator. Without File and Keys, authentication is disabled.
type Options struct {
	File string   // path of the auth file, which is reloaded when it changes
	Keys []string // LMCache's API keys, which have the role Operate
	// Failed is called when the changed file cannot be loaded. The previous tokens stay in effect.
	Failed func(error)
	// Unhashed, if not nil, is called with a token's name when a client presents that token's sha256 value as its
	// credential. This usually means that the file contains the plaintext token instead of its hash.
	Unhashed func(name string)
}

// Authenticator maps API tokens and API keys to callers. It stores only their SHA-256 hashes.
type Authenticator struct {
	tokens   *reload.Value[map[tokenHash]Caller]
	unhashed func(name string) // Options.Unhashed, or nil
}

// reloadCheckInterval is the minimum time between two checks of the auth file. Checking on every request would add a
// fifth to the latency of a lookup.
const reloadCheckInterval = 100 * time.Millisecond

// New loads the tokens and returns an Authenticator. It returns nil if authentication is disabled.
func New(o Options) (*Authenticator, error) {
	if o.File == "" && len(o.Keys) == 0 {
		return nil, nil
	}
	tokens, err := reload.New(o.load, o.Failed, o.File)
	if err != nil {
		return nil, err
	}
	tokens.Interval = reloadCheckInterval
	return &Authenticator{tokens: tokens, unhashed: o.Unhashed}, nil
}

// ReloadError returns why the auth file cannot be loaded, or nil if its tokens are in effect or a is nil.
func (a *Authenticator) ReloadError() error {
	if a == nil {
		return nil
	}
	a.tokens.Get() // checks the file
	return a.tokens.Err()
}

func (o Options) load() (map[tokenHash]Caller, error) {
	callers := map[tokenHash]Caller{}
	if o.File != "" {
		b, err := textfile.Read(o.File, textfile.ConfigMiB)
		if err != nil {
			return nil, err
		}
		if callers, err = Parse(b); err != nil {
			return nil, fmt.Errorf("%s: %w", o.File, err)
		}
	}
	for _, k := range o.Keys {
		if hash := sha256.Sum256([]byte(k)); callers[hash].Name == "" {
			callers[hash] = Caller{Role: Operate}
		}
	}
	return callers, nil
}

// Caller authenticates a request by its headers. It returns false if the request has no valid token.
//
// Tokens are looked up by their SHA-256 hash, so the timing reveals nothing about valid tokens.
func (a *Authenticator) Caller(h http.Header) (Caller, bool) {
	return a.Authenticate(h.Get("Authorization"), h.Get(HeaderKey))
}

// Authenticate is like Caller, but takes the values of the Authorization and HeaderKey headers.
func (a *Authenticator) Authenticate(authorization, apiKey string) (Caller, bool) {
	callers := a.tokens.Get()
	for _, credential := range [...]string{bearerToken(authorization), apiKey} {
		if credential == "" {
			continue
		}
		var buf [128]byte // keeps tokens of the usual length off the heap
		token := append(buf[:0], credential...)
		for _, end := range lineEnds {
			if caller, ok := callers[sha256.Sum256(append(token, end...))]; ok {
				return caller, true
			}
		}
		if b, err := hex.DecodeString(credential); err == nil && len(b) == sha256.Size && a.unhashed != nil {
			if caller, ok := callers[tokenHash(b)]; ok {
				a.unhashed(caller.Name)
			}
		}
	}
	return Caller{}, false
}

// lineEnds are the suffixes that may have been hashed together with a token, as `sha256sum FILE` does.
var lineEnds = [...]string{"", "\n", "\r\n"}

// bearerToken returns the token of an Authorization header, or "". The scheme is case-insensitive and must be followed
// by exactly one space.
func bearerToken(authorization string) string {
	scheme, token, _ := strings.Cut(authorization, " ")
	if !strings.EqualFold(scheme, "bearer") {
		return ""
	}
	return token
}

// tokenHash is the SHA-256 hash of a token.
type tokenHash = [sha256.Size]byte

// Parse parses an auth file and returns its callers by token hash. The error has one line per problem.
func Parse(b []byte) (map[[sha256.Size]byte]Caller, error) {
	tokens := map[tokenHash]Caller{}
	names := map[string]bool{}
	err := yamlfile.Read(b, func(v yamlfile.Value) {
		v.Keys(yamlfile.Keys{"tokens": func(v yamlfile.Value) {
			for _, item := range v.List() {
				hash, caller := parseToken(item)
				switch {
				case caller.Name == "" || caller.Role == Open: // parseToken has reported the error.
				case names[caller.Name]:
					item.Fault("duplicate token name %s", caller.Name)
				case tokens[hash].Name != "":
					item.Fault("%s and %s have the same token", tokens[hash].Name, caller.Name)
				default:
					tokens[hash] = caller
					names[caller.Name] = true
				}
			}
		}})
	})
	return tokens, err
}

// parseToken parses one element of the file's token list, and reports validation errors through v.
func parseToken(v yamlfile.Value) (hash tokenHash, caller Caller) {
	hasHash := false
	v.Keys(yamlfile.Keys{
		"name": yamlfile.Text(&caller.Name),
		"role": func(v yamlfile.Value) {
			choice := v.Choice(slices.Concat([]string{queryRole}, roles[Read:])...)
			if choice >= 0 {
				caller.Role = max(Role(choice), Read)
				caller.QueryOnly = choice == 0
			}
		},
		"sha256": func(v yamlfile.Value) {
			b, err := hex.DecodeString(v.Text())
			if err != nil || len(b) != len(hash) {
				v.Fault("sha256 must be the %d hexadecimal digits that `printf %%s \"$TOKEN\" | sha256sum` prints",
					2*len(hash))
				return
			}
			hash = tokenHash(b)
			hasHash = true
		},
	})
	if caller.Name == "" {
		v.Fault("a token needs a name")
	}
	if caller.Role == Open {
		v.Fault("a token needs a role: query, read, operate or admin")
	}
	if !hasHash {
		v.Fault("a token needs its sha256")
	}
	return hash, caller
}

// RateLimiter limits the request rate of each client, with the generic cell rate algorithm (a token bucket). The zero
// value has no limit.
type RateLimiter struct {
	Rate  float64 // requests per second and client; 0 for no limit
	Burst int     // number of requests allowed at once; at least 1

	mu     sync.Mutex
	fullAt map[string]time.Time // client -> time at which the client's bucket is full again
}

// maxTrackedClients limits the memory of a RateLimiter. A client that is evicted gets a full bucket.
const maxTrackedClients = 10_000

// Wait does not block. It returns 0 and counts the request if the client is within its limit. Otherwise it returns the
// time until the client may retry.
func (l *RateLimiter) Wait(client string, now time.Time) time.Duration {
	if l.Rate <= 0 {
		return 0
	}
	interval := time.Duration(float64(time.Second) / l.Rate)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.fullAt == nil {
		l.fullAt = map[string]time.Time{}
	}
	next := l.fullAt[client]
	if next.Before(now) {
		next = now
	}
	if early := next.Sub(now) - time.Duration(max(l.Burst, 1)-1)*interval; early > 0 {
		return early
	}
	if len(l.fullAt) >= maxTrackedClients {
		l.evictIdle(now)
	}
	l.fullAt[client] = next.Add(interval)
	return 0
}

// evictIdle removes the clients whose buckets are full. If that frees no capacity, it removes all clients.
func (l *RateLimiter) evictIdle(now time.Time) {
	maps.DeleteFunc(l.fullAt, func(_ string, next time.Time) bool { return !next.After(now) })
	if len(l.fullAt) >= maxTrackedClients {
		clear(l.fullAt)
	}
}
