package servers

import (
	"cmp"
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net/url"
	"strconv"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// MaxDelete is how many keys an MP server accepts in one request to delete them.
const MaxDelete = 10_000

// Deletion is what to delete on one server. Empty fields are not sent. The server then takes
// L2, and there its first adapter.
type Deletion struct {
	Keys    []chunks.Key // at most MaxDelete
	Tier    string       // "l1", "l2" or "all"
	Force   *bool        // whether to delete keys in L1 that are locked
	Adapter string       // the backend in L2
}

// Deleted is the outcome of a deletion. In L2, keys count as deleted even if the server did
// not have them.
type Deleted struct {
	Deleted int64
	Skipped int64 // locked in L1
}

// objectKey is a key as MP servers write it.
type objectKey struct {
	Hash  string      `json:"chunk_hash_hex"`
	Model string      `json:"model_name"`
	Rank  int64       `json:"kv_rank"`
	Group int64       `json:"object_group_id"`
	Salt  string      `json:"cache_salt"`
	Tags  chunks.Tags `json:"tags"`
}

// Delete deletes keys on one server. After an *Error, some may have been deleted.
func (c *Client) Delete(ctx context.Context, to directory.Server, d Deletion) (Deleted, error) {
	body := struct {
		Keys    []objectKey `json:"keys"`
		Tier    string      `json:"tier,omitempty"`
		Force   *bool       `json:"force,omitempty"`
		Adapter string      `json:"adapter,omitempty"`
	}{make([]objectKey, len(d.Keys)), d.Tier, d.Force, d.Adapter}
	for i, k := range d.Keys {
		body.Keys[i] = objectKey{hex.EncodeToString(k.Hash), k.Model, k.Rank, k.Group, k.Salt, k.Tags}
	}
	var said struct {
		Deleted *int64
		Skipped int64
		OK      *bool
		Error   string
	}
	a, err := c.ask(ctx, to, "DELETE", "/cache/objects", nil, body, &said)
	if err != nil {
		return Deleted{}, err
	}
	if said.Deleted == nil {
		return Deleted{}, &Error{BadAnswer, fmt.Sprintf("its answer does not say what it deleted: %s", a.words())}
	}
	done := Deleted{*said.Deleted, said.Skipped}
	if said.OK != nil && !*said.OK {
		why := cmp.Or(said.Error, "it gave no reason")
		return done, &Error{Refused, fmt.Sprintf("it deleted %d keys and then failed: %s", done.Deleted, why)}
	}
	return done, nil
}

// Page is a part of the keys that one adapter of a server holds.
type Page struct {
	Adapter string
	Shared  bool // the adapter is a pool that other servers mount, too
	Entries []Object
	Next    string // the token of the next page; "" after the last one
}

// Object is a key in a listing.
type Object struct {
	chunks.Key
	Size int64
}

// List returns a page of the keys that a server holds in L2. An empty adapter is its first.
func (c *Client) List(ctx context.Context, from directory.Server, adapter, token string, size int) (Page, error) {
	query := url.Values{"page_size": {strconv.Itoa(size)}}
	if adapter != "" {
		query.Set("adapter", adapter)
	}
	if token != "" {
		query.Set("page_token", token)
	}
	var said struct {
		Adapter string
		Shared  bool
		Entries []struct {
			Key  objectKey
			Size int64 `json:"size_bytes"`
		}
		Next string `json:"next_page_token"` // or null
	}
	if _, err := c.ask(ctx, from, "GET", "/cache/objects", query, nil, &said); err != nil {
		return Page{}, err
	}
	p := Page{Adapter: said.Adapter, Shared: said.Shared, Next: said.Next, Entries: make([]Object, len(said.Entries))}
	for i, e := range said.Entries {
		hash, err := hex.DecodeString(e.Key.Hash)
		if err != nil {
			return Page{}, &Error{BadAnswer, fmt.Sprintf("it lists a key with the hash %.80q", e.Key.Hash)}
		}
		k := e.Key
		p.Entries[i] = Object{
			chunks.Key{Hash: hash, Model: k.Model, Salt: k.Salt, Tags: k.Tags, Rank: k.Rank, Group: k.Group}, e.Size}
	}
	return p, nil
}

// Adapters returns the types of a server's adapters in L2. A listing takes the first one of its
// type.
func (c *Client) Adapters(ctx context.Context, of directory.Server) (types []string, err error) {
	var said struct {
		Adapters []struct {
			Type string `json:"type_name"`
		}
	}
	if _, err := c.ask(ctx, of, "GET", "/config/adapters", nil, nil, &said); err != nil {
		return nil, err
	}
	for _, one := range said.Adapters {
		types = append(types, one.Type)
	}
	return types, nil
}

// Prompt is a token sequence as a model stores it. Its JSON is what MP servers read.
type Prompt struct {
	Model     string      `json:"model_name"`
	WorldSize int64       `json:"world_size"`
	Tokens    []int64     `json:"token_ids"`
	Salt      string      `json:"cache_salt"`
	Tags      chunks.Tags `json:"tags,omitempty"`
}

// Submitted is a server's answer to a prefetch.
type Submitted struct {
	ID     string `json:"request_id"` // "" if there was nothing to load
	Chunks int64  `json:"chunks"`
	Status string `json:"status"` // "submitted" or "noop"
}

// Prefetch makes a server load a prompt's chunks from L2 into L1. It does so in the
// background.
func (c *Client) Prefetch(ctx context.Context, to directory.Server, p Prompt) (s Submitted, err error) {
	if p.Tokens == nil {
		p.Tokens = []int64{}
	}
	_, err = c.ask(ctx, to, "POST", "/cache/prefetches", nil, p, &s)
	return s, err
}

// Prefetched asks a server what has become of a prefetch. It returns the server's answer with
// its status, whatever that is. The first answer that says "completed" is the last one: the
// server then forgets the prefetch.
func (c *Client) Prefetched(ctx context.Context, to directory.Server,
	id string) (status int, body json.RawMessage, err error) {
	a, err := c.call(ctx, to, "GET", "/cache/prefetches/"+url.PathEscape(id), nil, nil)
	if err != nil {
		return 0, nil, err
	}
	if !json.Valid(a.body) {
		a.body, err = json.Marshal(map[string]string{"detail": string(a.body)})
	}
	return a.status, a.body, err
}
