package api

import (
	"fmt"
	"maps"
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// This file explains why a lookup finds nothing of the diagnosed prompt.

// explainShortPrompt adds a reason and returns true if the prompt is shorter than one chunk, and is therefore never
// stored.
func (d *diagnoser) explainShortPrompt() bool {
	if d.Width != 0 {
		return false
	}
	d.Add("short_prompt", "No action needed: MP servers store only complete chunks.",
		"the prompt is shorter than a chunk: it has %d of %d tokens", len(d.request.Tokens), d.Size)
	return true
}

// explainUnknownInstance adds a reason and returns true if the request's instance_id is neither a registered MP server
// nor an engine that holds a prefix.
func (d *diagnoser) explainUnknownInstance() bool {
	_, registered := d.server.opts.Directory.Server(d.instance)
	if d.instance == "" || registered || len(d.engines) > 0 || d.Width == 0 {
		return false
	}
	d.Add("unknown_instance",
		"Check the ID with kvctrld instances. A server's ID is its --instance-id, which is random by default.",
		"no MP server %q is registered", d.instance)
	return true
}

// explainNoServers adds a reason and returns true if no MP server is registered and the index is empty.
func (d *diagnoser) explainNoServers() bool {
	switch {
	case len(d.models) > 0 || len(d.server.opts.Directory.State().Servers) > 0:
		return false
	case d.hasEngines:
		d.explainNotInEngines()
	default:
		d.Add("no_servers", "Start the MP servers with --coordinator-url URL --coordinator-event-reporting, where "+
			"URL points to this port.", "no MP server is registered, and nothing is stored")
	}
	return true
}

// explainOtherModel adds a reason and returns true if the prompt is cached, but for another model, tenant, world size
// or set of tags than the request names.
func (d *diagnoser) explainOtherModel() bool {
	i := slices.IndexFunc(d.allHolders, func(holder prefixHolder) bool { return !holder.isRequested })
	if i < 0 {
		return false
	}
	holder := d.allHolders[i]
	code := "other_model"
	advice := fmt.Sprintf(
		"Look the prompt up with model_name %q, cache_salt %q and world_size %d: all three must match the engine.",
		holder.Model, holder.Salt, holder.World)
	switch {
	case holder.superseded:
		code = "other_tags"
		advice = "No action needed: the engines now run other weights or settings, so they compute the prompt again."
	case !d.request.Tags.Selects(holder.Tags):
		code = "other_tags"
		advice = fmt.Sprintf("Look the prompt up with \"tags\": %s. Each set of tags has its "+
			"own chunks. Only revision and kv_dtype match any value if a lookup leaves them out.",
			wire.AppendTags(nil, holder.Tags))
	}
	d.Add(code, advice, "%s has the first %d tokens, but for %s", holder.holderName(), holder.Tokens, holder.describe())
	return true
}

// explainUnregisteredHolder adds a reason and returns true if the prompt is indexed on an MP server that is no longer
// registered.
func (d *diagnoser) explainUnregisteredHolder() bool {
	for _, holder := range d.allHolders {
		if !holder.registered && d.inScope(holder.Instance) {
			d.Add("server_gone", "If the server is running, check that it can reach this port: "+
				"it registers again with its next heartbeat. If it is permanently gone, remove it with kvctrld forget.",
				"%s has the first %d tokens, but is no longer registered", holder.holderName(), holder.Tokens)
			return true
		}
	}
	return false
}

// partialChunk describes how many of a chunk's keys one MP server holds. A chunk has one key for each rank and object
// group (kind of layer) that the model's engines store.
type partialChunk struct {
	serverID  string // "" if no server holds any key of the chunk
	keysHeld  int
	keysTotal int
	// hasCompleteGroup is true if some holder has the keys of all ranks for at least one object group.
	hasCompleteGroup bool
}

// mostCompleteCopy returns the MP server that holds the most keys of the chunk with the given hash under an identity.
// It returns the zero value if the chunk is not indexed.
func (d *diagnoser) mostCompleteCopy(identity cacheIdentity, hash []byte) (best partialChunk) {
	table := d.server.opts.Directory.Chunks()
	var found chunks.Found
	for _, rankGroups := range table.EnginesIn(identity.namespace()) {
		if rankGroups[0].Width != len(hash) || int(rankGroups[0].Ranks>>kvRankWorldSizeShift) != identity.World {
			continue
		}
		keysByServer := map[string]int{}
		keysTotal := 0
		for _, group := range rankGroups {
			keysTotal += bits.OnesCount16(group.All)
			table.Lookup(group.Family, hash, &found)
			rankMasks := map[string]uint16{} // instance ID -> ranks that the server holds in either tier
			for _, placement := range found.Chunks[0].Copies {
				rankMasks[placement.Instance] |= placement.Ranks & group.All
			}
			for serverID, mask := range rankMasks {
				keysByServer[serverID] += bits.OnesCount16(mask)
			}
		}
		completeCopies := [][]chunks.CompleteGroups{nil} // one list for the one chunk
		table.FindCompleteGroups(rankGroups, hash, completeCopies)
		for _, serverID := range slices.Sorted(maps.Keys(keysByServer)) {
			if keysByServer[serverID] > best.keysHeld {
				best = partialChunk{
					serverID:         serverID,
					keysHeld:         keysByServer[serverID],
					keysTotal:        keysTotal,
					hasCompleteGroup: len(completeCopies[0]) > 0,
				}
			}
		}
	}
	return best
}

// maxProbedChunks is the number of chunks, from the start of the prompt, that explainUnusableChunks looks up.
const maxProbedChunks = 65

// explainUnusableChunks adds a reason and returns true if some of the prompt's keys are cached but no engine can load
// them: either the first chunk is missing, or it lacks some ranks or layers.
func (d *diagnoser) explainUnusableChunks() bool {
	for i := range min(len(d.Hashes)/d.Width, maxProbedChunks) {
		hash := d.Hashes[i*d.Width:][:d.Width]
		for _, model := range d.models {
			partial := d.mostCompleteCopy(model.cacheIdentity, hash)
			switch {
			case partial.keysHeld == 0:
				continue
			case i > 0:
				d.Add("hole", d.holeAdvice(),
					"MP server %q has chunk %d of the prompt, but not the chunks before it", partial.serverID, i+1)
			case partial.hasCompleteGroup:
				d.Add("layers_missing", "No action needed: sliding-window and recurrent (Mamba) layers are stored "+
					"only at some positions of a prompt, usually its end. Prompts that share a longer "+
					"prefix are found.",
					"MP server %q has the first chunk, but no position in this prompt from which all layers of model "+
						"%q can resume",
					partial.serverID, model.Model)
			default:
				d.Add("ranks_missing", "An engine can load a chunk only if the parts of all ranks are cached. The "+
					"missing parts were evicted, or their events were lost. Lookups will find the chunk after an "+
					"engine stores it again.",
					"MP server %q has %d of the %d parts of the first chunk",
					partial.serverID, partial.keysHeld, partial.keysTotal)
			}
			return true
		}
	}
	return false
}

// The hash algorithms and chunk sizes that explainOtherHash tries in order to detect a misconfigured MP server. The
// seed is that of PYTHONHASHSEED=0, the most common setting.
var (
	commonHashAlgorithms = []string{tokens.Blake3, "builtin", "sha256@seed=0", "sha256_cbor@seed=0", "xxhash@seed=0",
		"xxhash_cbor@seed=0", "builtin@seed=0"}
	commonChunkSizes = []int{16, 32, 64, 128, 256, 512, 1024, 2048}
)

// explainOtherHash adds a reason and returns true if an MP server uses another hash algorithm or chunk size than this
// replica. It hashes the start of the prompt with common settings and looks for the result in the index. If that finds
// nothing, it compares the lengths of the stored hashes.
func (d *diagnoser) explainOtherHash() bool {
	for _, algorithm := range commonHashAlgorithms {
		for _, size := range append([]int{d.Size}, commonChunkSizes...) {
			if size > len(d.request.Tokens) {
				continue
			}
			hasher, err := tokens.New(algorithm, size)
			if err != nil {
				continue // No MP server can use this combination.
			}
			hash := hasher.Hashes(nil, d.request.Tokens[:size])
			for _, model := range d.models {
				serverID := d.mostCompleteCopy(model.cacheIdentity, hash).serverID
				switch {
				case serverID == "":
					continue
				case size != d.Size:
					d.Add("other_chunk_size", fmt.Sprintf("Restart this MP server with --chunk-size %d. "+
						"Servers before LMCache 0.5.7 do not check their chunk size against the fleet's.", d.Size),
						"MP server %q stored the prompt with chunk size %d, but the fleet's chunk size is %d", serverID,
						size, d.Size)
				default:
					d.Add("other_hash", fmt.Sprintf("All MP servers and replicas need the same --hash-algorithm (and "+
						"PYTHONHASHSEED, except with blake3). Restart those that do not use %s.",
						d.server.prompts.Algorithm()),
						"MP server %q hashed the prompt with %s, but this replica uses %s",
						serverID, algorithm, d.server.prompts.Algorithm())
				}
				return true
			}
		}
	}
	for _, model := range d.models {
		if d.isRequested(model.cacheIdentity) && !slices.Contains(model.hashWidths, d.Width) {
			d.Add("other_hash", "All MP servers and replicas need the same --hash-algorithm, and with vLLM's "+
				"algorithms the same PYTHONHASHSEED.",
				"the chunks of model %q have hashes of %d bytes, but %s produces %d bytes",
				model.Model, model.hashWidths[0], d.server.prompts.Algorithm(), d.Width)
			return true
		}
	}
	return false
}

// explainServersWithoutEvents adds a reason if any registered MP server in scope has never sent a cache event.
func (d *diagnoser) explainServersWithoutEvents() {
	var names []string
	for _, server := range d.server.opts.Directory.State().Servers {
		if d.server.opts.Directory.Incarnation(server.ID) < 0 && d.inScope(server.ID) {
			names = append(names, fmt.Sprintf("MP server %q", server.ID))
		}
	}
	if len(names) == 0 {
		return
	}
	advice := "Unless the servers have just started, restart them with --coordinator-event-reporting " +
		"(or LMCACHE_COORDINATOR_EVENT_REPORTING=1). Event reporting is off by default, and kvctrl cannot index " +
		"a server's cache without it."
	if d.server.LeaderFinds(problem.KafkaUnreadable) {
		advice = "The leader cannot read the Kafka topic. kvctrld status shows why."
	}
	d.Add("no_events", advice, "%s registered, but never reported a stored chunk", replica.List(names))
}

// incompleteTiers returns the names, for messages, of the caches in scope whose index may be incomplete. The caches in
// lost have lost events. The caches in preexisting may hold chunks from before their MP server started.
func (d *diagnoser) incompleteTiers() (lost, preexisting []string) {
	dir := d.server.opts.Directory
	for _, stream := range dir.Streams() {
		if stream.Gap && d.inScope(stream.Instance) {
			lost = append(lost, fmt.Sprintf("l1 of MP server %q", stream.Instance))
		}
	}
	for _, pool := range dir.Pools() {
		name := fmt.Sprintf("l2 of MP server %q", pool.Instance)
		if pool.Instance == "" {
			name = "the shared pool " + topology.Type(pool.Backend)
		} else if !d.inScope(pool.Instance) {
			continue
		}
		switch pools.CompletenessOf(dir, pool) {
		case pools.EventsLost:
			lost = append(lost, name)
		case pools.AwaitsListing, pools.NotInspected:
			preexisting = append(preexisting, name)
		}
	}
	return lost, preexisting
}

// explainLostEvents adds a reason that names the caches that have lost events, unless the list is empty.
func (d *diagnoser) explainLostEvents(lost []string) {
	if len(lost) > 0 {
		d.Add("events_lost", "kvctrld status lists the incomplete indexes and how each is repaired. "+
			"If an MP server has no agent, run kvctrld agent next to it to prevent losses.",
			"events were lost, so the index of %s may be incomplete", replica.List(lost))
	}
}

// explainPreexistingChunks adds a reason that names the L2 backends that may hold unindexed chunks from before their
// MP server started, unless the list is empty.
func (d *diagnoser) explainPreexistingChunks(tiers []string) {
	if len(tiers) > 0 {
		d.Add("from_before", "Backends that can be listed (s3) are indexed soon after a server starts. "+
			"For fs and fs_native, run kvctrld agent next to the server, or kvctrld scan. On other backends, "+
			"such chunks stay unindexed, although engines can still load them.",
			"MP servers do not report chunks that were already in L2 at startup: %s may have the prompt",
			replica.List(tiers))
	}
}

// explainNotStored adds the default reason for a miss: the prompt was never stored, or has been evicted.
func (d *diagnoser) explainNotStored() {
	d.Add("not_stored", "If an engine has served this prompt, compare its token IDs with these, including the chat "+
		"template and special tokens. Events can take a second or two to arrive.",
		"no MP server has reported the first chunk of the prompt: it was never stored, or has been evicted")
}
