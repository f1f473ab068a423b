package simserver

import (
	"net/http"
	"slices"
	"strconv"
	"time"
)

// l1Tag is LMCache's name for the only L1 of a server.
const l1Tag = "_default"

// unlimitedL1Bytes is the size that GET /status shows for an L1 without a Capacity. A real L1 always has a size.
const unlimitedL1Bytes int64 = 1 << 50

// status handles GET /status. The response has LMCache's names and nesting, without the fields that describe threads,
// queues and tensor layouts.
func (s *Server) status(w http.ResponseWriter, _ *http.Request) {
	peers := []string{}
	for _, peer := range s.attachedPeers() {
		peers = append(peers, peer.ID())
	}
	slices.Sort(peers)
	p2pState := "unregistered"
	if _, discovered := s.lastDiscovery(); discovered {
		p2pState = "registered"
	}
	status := map[string]any{
		"is_healthy":     true,
		"engine_type":    "MPCacheServer",
		"chunk_size":     s.opts.ChunkSize,
		"hash_algorithm": s.opts.Algorithm,
		"p2p_enabled":    s.opts.Peers != nil,
		"p2p_state":      p2pState,
		"p2p_peer_count": len(peers),
		"p2p_peers":      peers,
	}
	s.addEngineStatus(status)

	s.mu.Lock()
	s.advance()
	status["active_sessions"] = s.activeRequests
	status["storage_manager"] = s.storageStatus(len(peers))
	s.mu.Unlock()
	w.Header().Set("Date", time.Now().Add(s.opts.ClockSkew).UTC().Format(http.TimeFormat))
	respond(w, 200, status)
}

// addEngineStatus lists one worker per rank of each engine. The field names depend on the transfer mode.
func (s *Server) addEngineStatus(status map[string]any) {
	var ids []int
	workers := map[string]any{}
	for _, e := range s.engines {
		worker := map[string]any{"model_name": e.model, "world_size": s.opts.Ranks}
		if !s.opts.NoTokenIDs {
			var groups []map[string]int
			for group := range e.objectGroups() {
				groups = append(groups, map[string]int{"kernel_group_idx": group, "object_group_idx": group})
			}
			worker["kv_cache_layout"] = map[string]any{"kernel_groups": groups}
		}
		for range s.opts.Ranks {
			id := len(ids) + 1
			ids = append(ids, id)
			workers[strconv.Itoa(id)] = worker
		}
	}
	if s.opts.NoTokenIDs {
		status["registered_non_cuda_instance_ids"] = ids
		status["non_cuda_context_meta"] = workers
		return
	}
	status["registered_gpu_ids"] = ids
	status["cache_context_meta"] = workers
}

// storageStatus returns the storage_manager field. Every attached peer counts as an L2 adapter. The caller holds mu.
func (s *Server) storageStatus(peerCount int) map[string]any {
	readLocked, temporary := 0, 0
	for _, e := range s.l1.entries {
		if e.readLocks > 0 {
			readLocked++
		}
		if e.temporary {
			temporary++
		}
	}
	usedBytes := int64(s.usedObjects()) * s.opts.ChunkBytes
	totalBytes := int64(s.l1.capacity) * s.opts.ChunkBytes
	def(&totalBytes, unlimitedL1Bytes)
	l1 := map[string]any{
		"is_healthy":              true,
		"backend":                 s.l1.backend,
		"total_object_count":      s.usedObjects(),
		"staging_object_count":    s.stagedCount,
		"staging_bytes":           int64(s.stagedCount) * s.opts.ChunkBytes,
		"write_locked_count":      s.stagedCount,
		"read_locked_count":       readLocked,
		"temporary_count":         temporary,
		"memory_used_bytes":       usedBytes,
		"memory_total_bytes":      totalBytes,
		"memory_configured_bytes": totalBytes,
		"memory_usage_ratio":      float64(usedBytes) / float64(totalBytes),
	}
	policy := "LRU"
	if s.opts.BufferOnly {
		policy = "noop"
	}
	eviction := map[string]any{
		"is_healthy":        true,
		"eviction_policy":   policy,
		"trigger_watermark": s.opts.Watermark,
		"eviction_ratio":    s.opts.EvictionRatio,
	}
	return map[string]any{
		"is_healthy":                   true,
		"l1_manager":                   l1,
		"l1_managers":                  map[string]any{l1Tag: l1},
		"l1_eviction_controller":       eviction,
		"l1_eviction_controllers":      map[string]any{l1Tag: eviction},
		"l1_usage":                     []int64{usedBytes, totalBytes},
		"l1_capacity_bytes_by_backend": map[string]int64{s.l1.backend: totalBytes},
		"num_l2_adapters":              len(s.tiers) - 1 + peerCount,
		"prefetch_controller": map[string]any{
			"is_healthy":              true,
			"in_flight_request_count": len(s.runningJobs) + len(s.hungJobs),
			"completed_results_count": s.completedJobCount(),
		},
	}
}

// completedJobCount returns the number of prefetch results that have not been polled. The caller holds mu.
func (s *Server) completedJobCount() int {
	count := 0
	for _, job := range s.jobs {
		if job.completed {
			count++
		}
	}
	return count
}
