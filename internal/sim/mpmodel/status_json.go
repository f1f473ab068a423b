package mpmodel

import (
	"encoding/json"
	"strconv"
)

// l1Tag is LMCache's name for the only L1 of a server.
const l1Tag = "_default"

// The response of GET /status has LMCache's names and nesting, without the fields that describe threads, queues and
// tensor layouts.
type (
	statusJSON struct {
		Healthy        bool     `json:"is_healthy"`
		EngineType     string   `json:"engine_type"`
		ChunkSize      int      `json:"chunk_size"`
		HashAlgorithm  string   `json:"hash_algorithm"`
		P2PEnabled     bool     `json:"p2p_enabled"`
		P2PState       string   `json:"p2p_state"`
		PeerCount      int      `json:"p2p_peer_count"`
		Peers          []string `json:"p2p_peers"`
		ActiveSessions int      `json:"active_sessions"`
		// The names of the worker fields depend on the transfer mode.
		GPUIDs         []int                 `json:"registered_gpu_ids,omitzero"`
		GPUWorkers     map[string]workerJSON `json:"cache_context_meta,omitzero"`
		NonCUDAIDs     []int                 `json:"registered_non_cuda_instance_ids,omitzero"`
		NonCUDAWorkers map[string]workerJSON `json:"non_cuda_context_meta,omitzero"`
		Storage        storageJSON           `json:"storage_manager"`
	}
	workerJSON struct {
		Model     string `json:"model_name"`
		WorldSize int    `json:"world_size"`
		Layout    struct {
			Groups []groupJSON `json:"kernel_groups"`
		} `json:"kv_cache_layout,omitzero"`
	}
	groupJSON struct {
		Kernel int `json:"kernel_group_idx"`
		Object int `json:"object_group_idx"`
	}
	storageJSON struct {
		Healthy    bool                    `json:"is_healthy"`
		L1         l1JSON                  `json:"l1_manager"`
		L1s        map[string]l1JSON       `json:"l1_managers"`
		Eviction   evictionJSON            `json:"l1_eviction_controller"`
		Evictions  map[string]evictionJSON `json:"l1_eviction_controllers"`
		Usage      [2]int64                `json:"l1_usage"`
		Capacities map[string]int64        `json:"l1_capacity_bytes_by_backend"`
		L2Adapters int                     `json:"num_l2_adapters"`
		Prefetch   prefetchJSON            `json:"prefetch_controller"`
	}
	l1JSON struct {
		Healthy         bool    `json:"is_healthy"`
		Backend         string  `json:"backend"`
		Objects         int     `json:"total_object_count"`
		Staging         int     `json:"staging_object_count"`
		StagingBytes    int64   `json:"staging_bytes"`
		WriteLocked     int     `json:"write_locked_count"`
		ReadLocked      int     `json:"read_locked_count"`
		Temporary       int     `json:"temporary_count"`
		UsedBytes       int64   `json:"memory_used_bytes"`
		TotalBytes      int64   `json:"memory_total_bytes"`
		ConfiguredBytes int64   `json:"memory_configured_bytes"`
		UsageRatio      float64 `json:"memory_usage_ratio"`
	}
	evictionJSON struct {
		Healthy   bool    `json:"is_healthy"`
		Policy    string  `json:"eviction_policy"`
		Watermark float64 `json:"trigger_watermark"`
		Ratio     float64 `json:"eviction_ratio"`
	}
	prefetchJSON struct {
		Healthy   bool `json:"is_healthy"`
		InFlight  int  `json:"in_flight_request_count"`
		Completed int  `json:"completed_results_count"`
	}
)

// JSON returns the body of the response to GET /status. It may be called concurrently with the methods of Server.
func (s Status) JSON() []byte {
	body := statusJSON{
		Healthy:        true,
		EngineType:     "MPCacheServer",
		ChunkSize:      s.cfg.ChunkSize,
		HashAlgorithm:  s.cfg.HashAlgorithm,
		P2PEnabled:     s.cfg.P2P,
		P2PState:       "unregistered",
		PeerCount:      len(s.Peers),
		Peers:          s.Peers,
		ActiveSessions: s.ActiveRequests,
		Storage:        s.storageJSON(),
	}
	if s.Registered {
		body.P2PState = "registered"
	}
	if s.cfg.NoTokenIDs {
		body.NonCUDAIDs, body.NonCUDAWorkers = s.workersJSON()
	} else {
		body.GPUIDs, body.GPUWorkers = s.workersJSON()
	}
	encoded, err := json.Marshal(body)
	if err != nil {
		panic("bug: a status as JSON: " + err.Error())
	}
	return encoded
}

// workersJSON lists one worker per rank of each connected engine.
func (s Status) workersJSON() (ids []int, workers map[string]workerJSON) {
	ids = []int{}
	workers = map[string]workerJSON{}
	for _, e := range s.Engines {
		worker := workerJSON{Model: e.Model, WorldSize: e.Ranks}
		if !s.cfg.NoTokenIDs {
			for group := range e.ObjectGroups() {
				worker.Layout.Groups = append(worker.Layout.Groups, groupJSON{Kernel: group, Object: group})
			}
		}
		for range e.Ranks {
			ids = append(ids, len(ids)+1)
			workers[strconv.Itoa(len(ids))] = worker
		}
	}
	return ids, workers
}

// storageJSON returns the storage_manager field. Every attached peer counts as an L2 adapter.
func (s Status) storageJSON() storageJSON {
	l1 := l1JSON{
		Healthy:         true,
		Backend:         l1Backend,
		Objects:         s.Objects,
		Staging:         s.Staging,
		StagingBytes:    int64(s.Staging) * s.cfg.ObjectBytes,
		WriteLocked:     s.Staging,
		ReadLocked:      s.ReadLocked,
		Temporary:       s.Temporary,
		UsedBytes:       s.UsedBytes,
		TotalBytes:      s.AllocatedBytes,
		ConfiguredBytes: s.ConfiguredBytes,
		UsageRatio:      float64(s.UsedBytes) / float64(s.AllocatedBytes),
	}
	eviction := evictionJSON{Healthy: true, Policy: "LRU", Watermark: s.cfg.Watermark, Ratio: s.cfg.EvictionRatio}
	if s.cfg.BufferOnly {
		eviction.Policy = "noop"
	}
	adapters := len(s.Peers)
	if s.cfg.Adapter != "" {
		adapters++
	}
	return storageJSON{
		Healthy:    true,
		L1:         l1,
		L1s:        map[string]l1JSON{l1Tag: l1},
		Eviction:   eviction,
		Evictions:  map[string]evictionJSON{l1Tag: eviction},
		Usage:      [2]int64{s.UsedBytes, s.AllocatedBytes},
		Capacities: map[string]int64{l1Backend: s.ConfiguredBytes},
		L2Adapters: adapters,
		Prefetch:   prefetchJSON{Healthy: true, InFlight: s.RunningPrefetches, Completed: s.CompletedPrefetches},
	}
}
