package client

import (
	"cmp"
	"context"
	"encoding/hex"
	"encoding/json"
	"net/http"
	"net/url"
	"strconv"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// MaxDelete is the number of keys that an MP server accepts in one delete request.
const MaxDelete = 10_000

// Deleted is the result of a delete request.
type Deleted struct {
	// Deleted is the number of deleted keys. In L2, a key counts even if the server did not have it.
	Deleted int64
	// Skipped is the number of keys that the server kept because they are locked in L1.
	Skipped int64
}

// objectKey is the JSON form of a chunks.Key in the MP server's API. It has the chunk hash in
// hexadecimal, and the model and the tags as the server knows them.
type objectKey struct {
	Hash  string      `json:"chunk_hash_hex"`
	Model string      `json:"model_name"`
	Rank  int64       `json:"kv_rank"`
	Group int64       `json:"object_group_id"`
	Salt  string      `json:"cache_salt"`
	Tags  chunks.Tags `json:"tags"`
}

// Delete deletes keys on one server. After an *Error, some of the keys may have been deleted.
// A Commander must use its gate instead.
func (c *Client) Delete(ctx context.Context, server directory.Server, d plan.Deletion) (Deleted, error) {
	request := struct {
		Keys    []objectKey `json:"keys"`
		Tier    string      `json:"tier,omitempty"`
		Force   *bool       `json:"force,omitempty"`
		Adapter string      `json:"adapter,omitempty"`
	}{Keys: make([]objectKey, len(d.Keys)), Tier: d.Tier, Force: d.Force, Adapter: d.Adapter}
	for i, k := range d.Keys {
		k.Model, k.Tags = chunks.ToServer(k.Model, k.Tags)
		request.Keys[i] = objectKey{
			Hash: hex.EncodeToString(k.Hash), Model: k.Model, Rank: k.Rank, Group: k.Group, Salt: k.Salt, Tags: k.Tags,
		}
	}
	var body struct {
		Deleted  *int64
		Accepted *int64
		Skipped  int64
		OK       *bool
		Error    string
	}
	resp, err := c.requestJSON(ctx, server, http.MethodDelete, "/cache/objects", nil, request, &body)
	if err != nil {
		return Deleted{}, err
	}
	if body.Deleted == nil && body.Accepted != nil {
		return Deleted{}, c.refuseAcceptedDelete(ctx, server, resp)
	}
	if body.Deleted == nil {
		return Deleted{}, errorf(plan.BadResponse, "the response has no count of deleted keys: %s", resp.detail())
	}
	result := Deleted{Deleted: *body.Deleted, Skipped: body.Skipped}
	if body.OK != nil && !*body.OK {
		return result, errorf(plan.Rejected, "the server deleted %d keys and then failed: %s",
			result.Deleted, cmp.Or(body.Error, "no reason given"))
	}
	return result, nil
}

// Page is one page of the keys in an L2 adapter.
type Page struct {
	// Adapter is the name of the L2 adapter that was listed.
	Adapter string
	Shared  bool // true if other servers mount the same pool
	// Entries are the keys on this page, with their sizes.
	Entries []Object
	Next    string // token of the next page; empty on the last page
}

// Object is a key in a listing, with its size in bytes.
type Object struct {
	chunks.Key
	// Size is the size of the stored object in bytes.
	Size int64
}

// List returns one page, of at most size keys, of the keys that a server stores in an L2 adapter. An empty adapter
// selects the server's first adapter. token is Page.Next of the previous page, or empty for the first page.
func (c *Client) List(ctx context.Context, server directory.Server, adapter, token string, size int) (Page, error) {
	query := url.Values{"page_size": {strconv.Itoa(size)}}
	if adapter != "" {
		query.Set("adapter", adapter)
	}
	if token != "" {
		query.Set("page_token", token)
	}
	var body struct {
		Adapter string
		Shared  bool
		Entries []struct {
			Key  objectKey
			Size int64 `json:"size_bytes"`
		}
		Next string `json:"next_page_token"` // null on the last page
	}
	if _, err := c.requestJSON(ctx, server, http.MethodGet, "/cache/objects", query, nil, &body); err != nil {
		return Page{}, err
	}
	page := Page{Adapter: body.Adapter, Shared: body.Shared, Next: body.Next}
	page.Entries = make([]Object, len(body.Entries))
	for i, entry := range body.Entries {
		k := entry.Key
		k.Model, k.Tags = chunks.FromServer(k.Model, k.Tags)
		hash, err := hex.DecodeString(k.Hash)
		if err != nil {
			return Page{}, errorf(plan.BadResponse, "the listing contains the invalid chunk hash %.80q", k.Hash)
		}
		page.Entries[i] = Object{
			Hash: hash, Model: k.Model, Salt: k.Salt, Tags: k.Tags, Rank: k.Rank, Group: k.Group,
			Size: entry.Size,
		}
	}
	return page, nil
}

// Adapters returns the types of a server's L2 adapters. A type can occur several times; List reaches
// only the first adapter of each type.
func (c *Client) Adapters(ctx context.Context, server directory.Server) (types []string, err error) {
	var body struct {
		Adapters []struct {
			Type string `json:"type_name"`
		}
	}
	if _, err := c.requestJSON(ctx, server, http.MethodGet, "/config/adapters", nil, nil, &body); err != nil {
		return nil, err
	}
	for _, adapter := range body.Adapters {
		types = append(types, adapter.Type)
	}
	return types, nil
}

// Submitted is a server's response to a prefetch request.
type Submitted struct {
	// ID identifies the prefetch for Client.Prefetched. It is empty if there was nothing to load.
	ID string `json:"request_id"`
	// Chunks is the number of chunks that the prefetch covers.
	Chunks int64  `json:"chunks"`
	Status string `json:"status"` // "submitted" or "noop"
}

// Prefetch makes a server load a prompt's chunks into L1. The server loads them in the background.
func (c *Client) Prefetch(ctx context.Context, server directory.Server, p plan.Prompt) (Submitted, error) {
	if p.Tokens == nil {
		p.Tokens = []int64{} // The server rejects null.
	}
	p.Model, p.Tags = chunks.ToServer(p.Model, p.Tags)
	return c.submitPrefetch(ctx, server, p)
}

// submitPrefetch starts a prefetch, and remembers it for CleanPrefetches. All prefetches pass through it.
func (c *Client) submitPrefetch(ctx context.Context, server directory.Server, prompt any) (Submitted, error) {
	var submitted Submitted
	_, err := c.requestJSON(ctx, server, http.MethodPost, "/cache/prefetches", nil, prompt, &submitted)
	c.prefetches.schedule(prefetchID{server: server.ID, request: submitted.ID}, ResultTTL)
	return submitted, err
}

// Prefetched requests the status of the prefetch with the given ID, and returns the HTTP status and JSON body of the
// response. An HTTP error status is not an error. A body that is not JSON is wrapped as {"detail": body}. A server
// reports a completed prefetch once and then discards its record.
func (c *Client) Prefetched(ctx context.Context, server directory.Server,
	id string) (status int, body json.RawMessage, err error) {
	resp, err := c.roundTrip(ctx, server, http.MethodGet, "/cache/prefetches/"+url.PathEscape(id), nil, nil)
	if err != nil {
		return 0, nil, err
	}
	if !json.Valid(resp.body) {
		resp.body = asJSON(map[string]string{"detail": string(resp.body)})
	}
	_, ended := decodePrefetchStatus(resp.status, resp.body)
	c.prefetches.polled(prefetchID{server: server.ID, request: id}, ended)
	return resp.status, resp.body, nil
}
