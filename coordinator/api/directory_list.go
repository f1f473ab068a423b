package api

import (
	"encoding/hex"
	"math"
	"net/http"
	"strconv"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// This file lists and summarizes the contents of the directory.

// The default and the maximum of the limit parameter of paginated lists.
const (
	defaultPageSize = 1000
	maxPageSize     = 10_000
)

// handleListKeys handles GET /directory/keys. It lists one page of the indexed keys with their placements, optionally
// filtered by tier, MP server and backend.
func (s *Server) handleListKeys(w http.ResponseWriter, r *http.Request) error {
	params := rest.QueryOf(r)
	var filter chunks.Filter
	switch params.Word("tier", tierNames, "all") {
	case "l1":
		filter.Tier = chunks.L1
	case "l2":
		filter.Tier = chunks.L2
	}
	filter.Instance, _ = params.Get("instance_id")
	filter.Backend, _ = params.Get("backend")
	offset := params.Within("offset", 0, 0, math.MaxInt)
	limit := params.Within("limit", defaultPageSize, 1, maxPageSize)
	if err := params.Err(); err != nil {
		return err
	}

	total, page := s.keyPages.page(s.opts.Directory.Chunks(), filter, int(offset), int(limit))
	out := listWriter{server: s, w: w}
	out.begin("total", total, "keys")
	for _, entry := range page {
		numTokens, known := s.opts.Directory.TokenCount(entry.Hash)
		if !known {
			numTokens = int(s.opts.Directory.ChunkSize())
		}
		out.buf = wire.AppendKey(append(out.buf, `{"key":`...), hex.EncodeToString(entry.Hash), entry.Key)
		out.buf = wire.AppendPlacements(append(out.buf, `,"placements":`...), entry.Placements)
		out.buf = strconv.AppendInt(append(out.buf, `,"num_tokens":`...), int64(numTokens), 10)
		out.buf = strconv.AppendUint(append(out.buf, `,"access_count":`...), entry.Accesses, 10)
		out.buf = append(out.buf, `},`...)
		out.flushIfFull()
	}
	out.finish()
	return nil
}

// directoryStatsResponse is the response of GET /directory/stats, in LMCache's format.
type directoryStatsResponse struct {
	Keys           int64                   `json:"num_keys"`
	Placements     int64                   `json:"num_placements"`
	L1KeysByServer map[string]int64        `json:"l1_keys_by_instance"`
	BlendIndex     directory.FragmentStats `json:"blend"`
	BlendEnabled   bool                    `json:"blend_lookup_enabled"`
	L1Placements   int64                   `json:"l1_count"`
	L1Bytes        int64                   `json:"l1_size_bytes"`
	L2Placements   int64                   `json:"l2_count"`
	L2Bytes        int64                   `json:"l2_size_bytes"`
	LookupsByType  map[string]lookupStats  `json:"lookups"` // counts only the lookups at this replica
}

// handleDirectoryStats handles GET /directory/stats. It reports the size of the index and this replica's lookup
// statistics.
func (s *Server) handleDirectoryStats(w http.ResponseWriter, _ *http.Request) error {
	totals := countIndex(s.opts.Directory)
	response := directoryStatsResponse{
		Keys:           totals.keys,
		Placements:     totals.placementsByTier["l1"] + totals.placementsByTier["l2"],
		L1KeysByServer: totals.l1KeysByServer,
		BlendEnabled:   s.opts.Directory.Blend,
		L1Placements:   totals.placementsByTier["l1"],
		L1Bytes:        totals.bytesByTier["l1"],
		L2Placements:   totals.placementsByTier["l2"],
		L2Bytes:        totals.bytesByTier["l2"],
		LookupsByType:  mapValues(s.lookupCounters, (*lookupCounter).stats),
	}
	if response.BlendEnabled {
		response.BlendIndex = s.opts.Directory.FragmentStats(true)
	}
	return s.WriteJSON(w, http.StatusOK, response)
}

// indexTotals holds the number and the size of the keys and placements in the index.
type indexTotals struct {
	keys             int64            // distinct keys with at least one placement
	placementsByTier map[string]int64 // keyed by "l1" and "l2"
	bytesByTier      map[string]int64 // keyed by "l1" and "l2"
	l1KeysByServer   map[string]int64 // keyed by instance ID; includes every server that has an event stream
}

// indexReader is the part of directory.Directory that countIndex reads.
type indexReader interface {
	Chunks() *chunks.Table
	Streams() []directory.Stream
}

// countIndex computes the totals of the index. It is expensive, because it scans the whole placement table.
func countIndex(dir indexReader) indexTotals {
	table := dir.Chunks()
	totals := indexTotals{
		keys:             table.Keys(),
		placementsByTier: map[string]int64{"l1": 0, "l2": 0},
		bytesByTier:      map[string]int64{"l1": 0, "l2": 0},
		l1KeysByServer:   map[string]int64{},
	}
	for _, stream := range dir.Streams() {
		totals.l1KeysByServer[stream.Instance] = 0
	}
	for _, usage := range table.StorageUsage() {
		totals.placementsByTier[usage.Tier.String()] += usage.Keys
		totals.bytesByTier[usage.Tier.String()] += usage.Bytes
		if usage.Tier == chunks.L1 && !usage.Shared {
			totals.l1KeysByServer[usage.Instance] += usage.Keys
		}
	}
	return totals
}
