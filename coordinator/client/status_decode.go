package client

import (
	"cmp"
	"encoding/json"
	"errors"
	"maps"
	"net/http"
	"slices"
	"time"
)

// This file holds the only decoder of LMCache's GET /status. LMCache changes that response in most releases, so a part
// of an unexpected type counts as absent, and does not hide the others.

// serverStatus is a response to GET /status. Its readers share it, and must not modify it.
type serverStatus struct {
	response
	// invalid is an *Error if the response is not a status. The fields below are then empty.
	invalid error

	statusBody
	// l1s and evictions describe the L1 managers and their eviction controllers.
	l1s       []l1Status
	evictions []evictionStatus
	adapters  []adapterStatus
	// l2Eviction has an element for each adapter whose "eviction" block is in effect.
	l2Eviction struct{ Adapters []evictionStatus }
}

// statusBody is the top level of the JSON response. A server omits the fields of a transfer mode that it does not
// support.
type statusBody struct {
	Healthy       any    `json:"is_healthy"`
	HashAlgorithm string `json:"hash_algorithm"`
	P2PEnabled    bool   `json:"p2p_enabled"`
	// Peers holds the IDs of the servers that this one can currently load from.
	Peers []string `json:"p2p_peers"`

	// These list and describe the connected workers in each of the two transfer modes.
	LMCacheDriven     []json.RawMessage       `json:"registered_gpu_ids"`
	LMCacheDrivenMeta map[string]workerStatus `json:"cache_context_meta"`
	EngineDriven      []json.RawMessage       `json:"registered_non_cuda_instance_ids"`
	EngineDrivenMeta  map[string]workerStatus `json:"non_cuda_context_meta"`

	// Storage holds the sections of the storage manager by name.
	Storage map[string]json.RawMessage `json:"storage_manager"`
}

// workerStatus describes one worker of an engine.
type workerStatus struct {
	Model string `json:"model_name"`
	World int    `json:"world_size"`
}

// l1Status describes one L1 manager. A pointer is nil if the server omits the field.
type l1Status struct {
	// Objects is the number of keys in L1, including those in Staging.
	Objects *int64 `json:"total_object_count"`
	// Staging is the number of keys that are not readable yet.
	Staging int64 `json:"staging_object_count"`
	// Temporary is the number of keys that the server deletes after an engine has read them.
	Temporary  *int64 `json:"temporary_count"`
	ReadLocked int64  `json:"read_locked_count"`
	// ReadTTLSeconds is the time after which a read lock expires.
	ReadTTLSeconds float64 `json:"read_ttl_seconds"`
	UsedBytes      int64   `json:"memory_used_bytes"`
	// TotalBytes is the current size of L1. The larger of the two sizes counts as the capacity.
	TotalBytes      int64 `json:"memory_total_bytes"`
	ConfiguredBytes int64 `json:"memory_configured_bytes"`
}

// evictionStatus describes the eviction of one L1 or one L2 adapter.
type evictionStatus struct {
	// Policy is the eviction policy, such as "LRU", or "noop" for a server that never evicts.
	Policy string `json:"eviction_policy"`
	// Watermark is the fill level, from 0 to 1, at which eviction starts.
	Watermark float64 `json:"trigger_watermark"`
	// Ratio is the share of keys that one eviction removes.
	Ratio float64 `json:"eviction_ratio"`
}

func (e evictionStatus) evicts() bool { return e.Policy != "" && e.Policy != "noop" }

// decodeStatus decodes a response to GET /status with any HTTP status.
func decodeStatus(resp response) *serverStatus {
	s := &serverStatus{response: resp}
	if resp.status/100 != 2 {
		s.invalid = resp.decode(nil)
		return s
	}
	err := json.Unmarshal(resp.body, &s.statusBody)
	mismatch, isMismatch := errors.AsType[*json.UnmarshalTypeError](err)
	onlyFieldIsWrong := isMismatch && mismatch.Field != ""
	if err != nil && !onlyFieldIsWrong {
		return &serverStatus{response: resp, invalid: resp.notExpectedJSON()}
	}

	// The key counts mean little without the eviction policy, so the two stand or fall together.
	l1s, l1Err := decodeComponents[l1Status](s.Storage, "l1_manager")
	evictions, evictionErr := decodeComponents[evictionStatus](s.Storage, "l1_eviction_controller")
	if cmp.Or(l1Err, evictionErr) == nil {
		s.l1s = l1s
		s.evictions = evictions
	}
	_ = json.Unmarshal(s.Storage["l2_adapters"], &s.adapters) // Adapters of different types use a name differently.
	_ = json.Unmarshal(s.Storage["l2_eviction_controller"], &s.l2Eviction)
	return s
}

// decodeComponents decodes all components of one kind. A server with several has a section with the plural name, and
// LMCache 0.5.6 has only the one with the singular name.
func decodeComponents[T any](sections map[string]json.RawMessage, name string) ([]T, error) {
	var several map[string]T
	if section := sections[name+"s"]; section != nil {
		if err := json.Unmarshal(section, &several); err != nil {
			return nil, err
		}
	}
	if len(several) > 0 || sections[name] == nil {
		return slices.Collect(maps.Values(several)), nil
	}
	var single *T
	if err := json.Unmarshal(sections[name], &single); err != nil || single == nil {
		return nil, err
	}
	return []T{*single}, nil
}

// serverTime returns the time of the response by the server's clock, or zero if it is unknown.
func (r response) serverTime() time.Time {
	t, _ := http.ParseTime(r.date)
	return t
}
