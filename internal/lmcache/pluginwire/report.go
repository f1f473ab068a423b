package pluginwire

import (
	"encoding/json"
	"errors"
	"fmt"
)

// MaxReportBytes is several times the size of a report from an engine with a disk.
const MaxReportBytes = 4 << 10

// Report is what a worker says about itself in each heartbeat, and in its deregistration. Its counts are totals since
// the start of the process, so a later report makes up for a lost one.
type Report struct {
	// Run identifies the worker's process. UptimeMs orders the reports of a run.
	Run      uint64 `json:"run"`
	UptimeMs int64  `json:"uptime_ms"`
	// Events has the sequence number of each location's next cache event.
	Events map[string]int64 `json:"events,omitempty"`
	// ProbeKey is the key of the chunk with the tokens from 0 to ChunkSize-1. ChunkSize is 0 if the engine does not
	// divide prompts into chunks of one size, as with CacheBlend.
	ChunkSize int    `json:"chunk_size,omitempty"`
	ProbeKey  uint64 `json:"probe_key,omitempty"`
	// Usage is sent only by the first rank of an engine, because all ranks serve the same requests.
	Usage *Usage `json:"usage,omitempty"`
	// Kind is the same for engines that could use each other's chunks, and that get the same sort of request: it sets
	// decoders apart. The first rank sends it if it also sends samples; see SampledChunk.
	Kind string `json:"kind,omitempty"`
	// Ranks lists the ranks of the engine that have a worker. It is empty with the plugin of 0.17.
	Ranks []int64 `json:"ranks,omitempty"`
	// Disk is nil without a disk cache, and with the plugin of 0.17, whose disk does not survive a restart.
	Disk *Disk `json:"disk,omitempty"`
}

// Disk describes a worker's disk cache.
type Disk struct {
	// Persistent is true if its chunks and pins will survive a restart.
	Persistent bool `json:"persistent,omitempty"`
	// The counts are those of the chunks and pins that it has adopted from an exited worker.
	Recovery        Recovery `json:"recovery,omitempty"`
	RecoveredChunks int64    `json:"recovered_chunks,omitempty"`
	RecoveredPins   int64    `json:"recovered_pins,omitempty"`
	// FailedWrites counts the writes since the last that succeeded. The times are the ages of the first and the last of
	// them, and WriteError is the last one's error.
	FailedWrites   int64  `json:"failed_writes,omitempty"`
	FirstFailureMs int64  `json:"first_failure_ms,omitempty"`
	LastFailureMs  int64  `json:"last_failure_ms,omitempty"`
	WriteError     string `json:"write_error,omitempty"`
}

// Recovery is the progress of a worker in adopting the disk cache of an exited one.
type Recovery string

const (
	Recovered  Recovery = ""           // It will adopt nothing more.
	Recovering Recovery = "recovering" // It is identifying its weights, or adopting.
	Waiting    Recovery = "waiting"    // for a worker on the same volume to exit
)

// Usage counts an engine's requests and evictions.
type Usage struct {
	Requests uint64 `json:"requests"`
	// Each prompt token has one of these four sources.
	VLLM     uint64 `json:"vllm"`
	LMCache  uint64 `json:"lmcache"`
	Peer     uint64 `json:"peer"`
	Computed uint64 `json:"computed"`
	// Evicted and Cleared are the computed tokens that the engine once held, and lost to an eviction or a command.
	Evicted uint64 `json:"evicted"`
	Cleared uint64 `json:"cleared"`
	// Evictions counts the chunks whose last copy the engine has evicted. EvictionAgeMs sums the time for which each
	// had been unused.
	Evictions     uint64 `json:"evictions"`
	EvictionAgeMs uint64 `json:"eviction_age_ms"`
}

// ParseReport decodes the report in a worker's message.
func ParseReport(text string) (r Report, err error) {
	if len(text) > MaxReportBytes {
		return r, fmt.Errorf("a report of %d bytes: want at most %d", len(text), MaxReportBytes)
	}
	if err := json.Unmarshal([]byte(text), &r); err != nil {
		return Report{}, err
	}
	if r.UptimeMs < 0 {
		return Report{}, errors.New("a report with a negative uptime")
	}
	return r, nil
}

func (u *Usage) fields() [9]*uint64 {
	return [...]*uint64{&u.Requests, &u.VLLM, &u.LMCache, &u.Peer, &u.Computed, &u.Evicted, &u.Cleared, &u.Evictions,
		&u.EvictionAgeMs}
}

// Plus returns the sum of u and other.
func (u Usage) Plus(other Usage) Usage {
	addends := other.fields()
	for i, field := range u.fields() {
		*field += *addends[i]
	}
	return u
}
