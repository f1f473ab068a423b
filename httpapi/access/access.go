// Package access says who may do what: the roles of the REST API, the file with the tokens of
// its clients (--auth-file), and how often a client may change something.
//
// Callers: httpapi/replica, which asks for every request, and cmd.
//
// Concurrency: any number of goroutines may use everything here.
package access

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"maps"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/encoding/yamlfile"
	"github.com/kvctrl/kvctrl/internal/osutil/reload"
)

// Role is what a client may do. Each one includes those before it.
type Role uint8

// The roles. Open is what every client may do, also without a token.
const (
	Open Role = iota
	Read
	Operate
	Admin
)

var roles = []string{"open", "read", "operate", "admin"}

// String returns the role's name in the file and in messages.
func (r Role) String() string { return roles[r] }

// RoleOf returns the role with a name.
func RoleOf(name string) (Role, bool) {
	i := slices.Index(roles, name)
	return Role(max(i, 0)), i > 0
}

// Caller is a client that has shown a token.
type Caller struct {
	Name string // from the file; "" with an API key
	Role Role
}

// HeaderKey is LMCache's own header for a key. Authorization: Bearer works, too.
const HeaderKey = "X-LMCache-API-Key"

// Options say which tokens there are. With neither, nobody needs one.
type Options struct {
	File string   // of --auth-file; read again when it changes
	Keys []string // LMCache's API keys; their role is Operate
	// Failed is told when a changed file cannot be used. The former one stays in use.
	Failed func(error)
	// Unhashed is told the name of a token when a client shows what the file has as its sha256, which is then
	// probably the token itself; nil if nobody wants to know.
	Unhashed func(name string)
}

// Authenticator knows the tokens.
type Authenticator struct {
	tokens   *reload.Value[map[sum]Caller]
	unhashed *func(name string) // Options.Unhashed, or nil; a pointer keeps Keeper comparable
}

// lookEvery is how often the file is looked at, at most. That takes a fifth of the time of a lookup.
const lookEvery = 100 * time.Millisecond

// New returns a Keeper, or nil if there are no tokens to know.
func New(o Options) (*Authenticator, error) {
	if o.File == "" && len(o.Keys) == 0 {
		return nil, nil
	}
	tokens, err := reload.New(o.load, o.Failed, o.File)
	if err != nil {
		return nil, err
	}
	tokens.Every = lookEvery
	k := &Authenticator{tokens: tokens}
	if o.Unhashed != nil {
		k.unhashed = &o.Unhashed
	}
	return k, nil
}

func (o Options) load() (map[sum]Caller, error) {
	all := map[sum]Caller{}
	if o.File != "" {
		b, err := os.ReadFile(o.File)
		if err != nil {
			return nil, err
		}
		if all, err = Parse(b); err != nil {
			return nil, fmt.Errorf("%s: %w", o.File, err)
		}
	}
	for _, k := range o.Keys {
		if of := sha256.Sum256([]byte(k)); all[of].Name == "" {
			all[of] = Caller{Role: Operate}
		}
	}
	return all, nil
}

// Caller returns who has sent a request, or false if it has no known token.
//
// Tokens are found by their SHA-256. How long that takes says nothing about a token that was
// not shown.
func (k *Authenticator) Caller(h http.Header) (Caller, bool) {
	return k.Authenticate(h.Get("Authorization"), h.Get(HeaderKey))
}

// Authenticate is Caller for the content of the two headers that have tokens, Authorization and HeaderKey.
func (k *Authenticator) Authenticate(authorization, key string) (Caller, bool) {
	all := k.tokens.Get()
	for _, shown := range [...]string{bearer(authorization), key} {
		for _, end := range lineEnds {
			if who, ok := all[sha256.Sum256([]byte(shown+end))]; ok && shown != "" {
				return who, true
			}
		}
		if b, err := hex.DecodeString(shown); err == nil && len(b) == sha256.Size && k.unhashed != nil {
			if who, ok := all[sum(b)]; ok {
				(*k.unhashed)(who.Name)
			}
		}
	}
	return Caller{}, false
}

// lineEnds may have been hashed together with a token, as `sha256sum FILE` does.
var lineEnds = [...]string{"", "\n", "\r\n"}

// bearer returns the token in the header Authorization: the scheme in any case, and exactly one
// space.
func bearer(authorization string) string {
	scheme, token, _ := strings.Cut(authorization, " ")
	if !strings.EqualFold(scheme, "bearer") {
		return ""
	}
	return token
}

// sum is what is known of a token.
type sum = [sha256.Size]byte

// Parse reads the file of --auth-file. Its error has a line for each fault.
func Parse(b []byte) (map[[sha256.Size]byte]Caller, error) {
	tokens, names := map[sum]Caller{}, map[string]bool{}
	err := yamlfile.Read(b, func(v yamlfile.Value) {
		v.Keys(yamlfile.Keys{"tokens": func(v yamlfile.Value) {
			for _, item := range v.List() {
				of, who := token(item)
				switch {
				case who.Name == "" || who.Role == Open: // the fault is noted
				case names[who.Name]:
					item.Fault("duplicate token name %s", who.Name)
				case tokens[of].Name != "":
					item.Fault("%s and %s have the same token", tokens[of].Name, who.Name)
				default:
					tokens[of], names[who.Name] = who, true
				}
			}
		}})
	})
	return tokens, err
}

func token(v yamlfile.Value) (of sum, who Caller) {
	known := false
	v.Keys(yamlfile.Keys{
		"name": yamlfile.Text(&who.Name),
		"role": func(v yamlfile.Value) { who.Role = Role(1 + v.Choice(roles[1:]...)) },
		"sha256": func(v yamlfile.Value) {
			b, err := hex.DecodeString(v.Text())
			if err != nil || len(b) != len(of) {
				v.Fault("sha256 must be the %d hexadecimal digits that `printf %%s \"$TOKEN\" | sha256sum` prints",
					2*len(of))
				return
			}
			of, known = sum(b), true
		},
	})
	if who.Name == "" {
		v.Fault("a token needs a name")
	}
	if who.Role == Open {
		v.Fault("a token needs a role: read, operate or admin")
	}
	if !known {
		v.Fault("a token needs its sha256")
	}
	return of, who
}

// RateLimiter limits how often each client may do something. The zero value has no limit.
type RateLimiter struct {
	Rate  float64 // a second; 0 for no limit
	Burst int     // how much may come at once (1)

	mu   sync.Mutex
	next map[string]time.Time // when each client would be back at its rate
}

// maxPaced is how many clients are remembered. Whoever is forgotten may begin anew.
const maxPaced = 10_000

// Wait returns how long a client has to wait, or 0 if it may go on now, which is counted.
func (p *RateLimiter) Wait(client string, now time.Time) time.Duration {
	if p.Rate <= 0 {
		return 0
	}
	each := time.Duration(float64(time.Second) / p.Rate)
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.next == nil {
		p.next = map[string]time.Time{}
	}
	next := p.next[client]
	if next.Before(now) {
		next = now
	}
	if early := next.Sub(now) - time.Duration(max(p.Burst, 1)-1)*each; early > 0 {
		return early
	}
	if len(p.next) >= maxPaced {
		p.forget(now)
	}
	p.next[client] = next.Add(each)
	return 0
}

// forget drops the clients that are back at their rate, or all if that is none.
func (p *RateLimiter) forget(now time.Time) {
	maps.DeleteFunc(p.next, func(_ string, next time.Time) bool { return !next.After(now) })
	if len(p.next) >= maxPaced {
		clear(p.next)
	}
}
