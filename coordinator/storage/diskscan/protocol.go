package diskscan

import (
	"encoding/hex"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file defines the messages of GET and POST /storage/scan.

// Path is the route of both requests.
const Path = "/storage/scan"

// Target describes the pool that a scan compares with its directory.
type Target struct {
	Adapter string `json:"adapter"`
	Shared  bool   `json:"shared"`
	// IP and HTTPPort are the server's address.
	IP       string `json:"ip"`
	HTTPPort int64  `json:"http_port"`
	// BasePath is the directory of the adapter, or "" if the server did not respond.
	BasePath string `json:"base_path"`
	// Incomplete is true unless a scan has completed since the pool was last marked as incomplete.
	Incomplete bool `json:"incomplete"`
	// Losses is the cluster's count of lost events. A scan clears only the marks that are not newer.
	Losses uint64 `json:"losses"`
	// Processes is a fingerprint of the processes that mount the pool. A scan is complete only if it has not changed.
	Processes int64 `json:"processes"`
	// Servers is the number of those processes.
	Servers int `json:"servers,omitempty"`
	// ConfirmedID is the ID of the directory that an earlier scan has confirmed as the server's, or "".
	ConfirmedID string `json:"confirmed_store_id,omitempty"`
	// AwaitsID is true if no scan has reported an ID since the server registered.
	AwaitsID bool `json:"awaits_store_id,omitempty"`
	// Locating is true if the leader is about to learn the location of a new server of the pool.
	Locating bool `json:"locating,omitempty"`
}

// Line is one JSON line of the response to GET: first the target, then the indexed keys, and then the end.
type Line struct {
	Target *Target `json:"target,omitempty"`
	Keys   *Group  `json:"keys,omitempty"`
	End    bool    `json:"end,omitempty"`
}

// Family is what the keys of a Group have in common. It has the model and the tags as the MP server knows them, so a
// scan compares file names without interpreting the plugin's suffix.
type Family struct {
	Model string      `json:"model_name"`
	Salt  string      `json:"cache_salt"`
	Tags  chunks.Tags `json:"tags,omitempty"`
	Rank  int64       `json:"kv_rank"`
	Group int64       `json:"object_group_id"`
}

// FamilyOf returns the family of a key in the index.
func FamilyOf(key chunks.Key) Family {
	key.Model, key.Tags = chunks.ToServer(key.Model, key.Tags)
	return Family{Model: key.Model, Salt: key.Salt, Tags: key.Tags, Rank: key.Rank, Group: key.Group}
}

// Key returns the family's key with a chunk hash, as the index has it.
func (f Family) Key(hash []byte) chunks.Key {
	f.Model, f.Tags = chunks.FromServer(f.Model, f.Tags)
	return chunks.Key{Hash: hash, Model: f.Model, Salt: f.Salt, Tags: f.Tags, Rank: f.Rank, Group: f.Group}
}

// Group is a list of keys that differ only in their chunk hashes.
type Group struct {
	Family
	Hashes []Hash `json:"chunk_hashes_hex"`
	// Current is true for indexed keys that the server's running process has stored.
	Current bool `json:"current,omitempty"`
	// Reported is true for indexed keys that a server has reported, as opposed to those that only a scan has found.
	// Own is true for those that any process of the scanned server has reported.
	Reported bool `json:"reported,omitempty"`
	Own      bool `json:"own,omitempty"`
	// Sizes and Ages have one element for each file to add. An age is in milliseconds, by the clock of the scan's
	// machine, so that no timestamp has to be compared across machines.
	Sizes []int64 `json:"sizes_bytes,omitempty"`
	Ages  []int64 `json:"ages_ms,omitempty"`
}

// Hash is a chunk hash, which is hexadecimal in JSON.
type Hash []byte

// MarshalText implements encoding.TextMarshaler.
func (h Hash) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, h), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (h *Hash) UnmarshalText(text []byte) (err error) {
	*h, err = hex.AppendDecode(nil, text)
	return err
}

// The steps of a scan.
const (
	// StepSamples asks for files that the directory should have. StepStore reports which of them exist, and the ID of
	// the store. The cluster may then split or merge pools.
	StepSamples = "samples"
	StepStore   = "store"
	// StepIdentify looks for a running server whose pool has a sample of the unindexed files.
	StepIdentify = "identify"
	// StepBegin starts a repair, unless another one is in progress. From then on, cache events override corrections.
	StepBegin = "begin"
	// StepAdd and StepRemove correct the index.
	StepAdd    = "add"
	StepRemove = "remove"
	// StepPause ends the repair, so that other scans get their turn.
	StepPause = "pause"
	// StepFinish ends the repair and marks the pool as complete.
	StepFinish = "finish"
)

// MaxKeys is the maximum number of keys in a Request.
const MaxKeys = 4000

// Request is the body of POST.
type Request struct {
	Instance string `json:"instance_id"`
	Adapter  string `json:"adapter"`
	Step     string `json:"step"`
	// Term and Number are those of the response to StepBegin.
	Term   uint64  `json:"term"`
	Number uint64  `json:"number"`
	Keys   []Group `json:"keys,omitempty"`
	// Unindexed is the number of files that the keys of StepIdentify were drawn from, and Indexed that of the others.
	Unindexed int64 `json:"unindexed,omitempty"`
	Indexed   int64 `json:"indexed,omitempty"`
	// Store is for StepSamples and StepStore, and Repeats is true if it comes from a sidecar.
	Store   *StoreReport `json:"store,omitempty"`
	Repeats bool         `json:"repeats,omitempty"`
	// Losses and Processes are those of the Target, for StepFinish.
	Losses    uint64 `json:"losses,omitempty"`
	Processes int64  `json:"processes,omitempty"`
	// Leftovers, for StepFinish, is Unindexable.Leftovers. Unless it is 0, the pool does not count as scanned.
	Leftovers int64 `json:"leftovers,omitempty"`
}

// Response is the response to POST.
type Response struct {
	Term   uint64 `json:"term"`
	Number uint64 `json:"number"`
	// Active is true if the repair was in progress for this step. Otherwise the step had no effect.
	Active bool `json:"active"`
	// Corrected is the number of keys that were added or removed, and Rejected the number that did not fit the index.
	Corrected int64 `json:"corrected"`
	Rejected  int64 `json:"rejected"`
	// Spared is the number of keys that still differ, because an event has named their chunk hash during the repair.
	Spared int64 `json:"spared"`
	// Previous is the departed server whose index StepStore has moved. Other is a running server that uses the
	// directory under another pool, or, for StepIdentify, seems to.
	Previous string `json:"previous_instance_id,omitempty"`
	Other    string `json:"other_instance_id,omitempty"`
	// Samples answers StepSamples.
	Samples []Sample `json:"samples,omitempty"`
	// Moved is true if StepStore has moved keys between pools, and Unsettled if it could not record the ID yet.
	Moved     bool `json:"moved,omitempty"`
	Unsettled bool `json:"unsettled,omitempty"`
	// Lacks is a server that should use the directory although StepStore has shown its recent files to be missing.
	Lacks string `json:"lacks_instance_id,omitempty"`
}
