package directory

import (
	"slices"

	"github.com/kvctrl/kvctrl/internal/telemetry/limits"
	"github.com/kvctrl/kvctrl/registry"
)

// LimitUsage returns the usage of the cluster-wide limits of the coordinator plane. It reads counters, and scans
// nothing but the running jobs and, after a change, the servers.
func (d *Directory) LimitUsage() []limits.Usage {
	index := d.Chunks().LimitUsage()
	d.mu.Lock() // nameBytes may update its cache.
	defer d.mu.Unlock()
	return slices.Concat(d.pinLimitUsage(), d.fleetLimitUsage(), d.jobLimitUsage(), index)
}

// fleetLimitUsage returns the usage of the limits on servers, quotas and Kafka partitions. The caller holds d.mu for
// writing.
func (d *Directory) fleetLimitUsage() []limits.Usage {
	const split = "split the fleet between two clusters"
	servers := limits.Group{Effect: "new MP servers cannot register", Advice: split}
	streams := limits.Group{Effect: "the events of new MP servers may be rejected",
		Advice: "give the servers stable instance IDs, and remove departed ones with kvctrld forget"}
	quotas := limits.Group{Effect: "new quotas are rejected", Advice: "remove unused quotas, or use the default quota"}
	kafka := limits.Group{Effect: "the events in new partitions are rejected", Advice: split}
	return []limits.Usage{
		servers.Usage("servers", "MP servers", int64(d.servers.len()), MaxServers),
		servers.Usage("server_bytes", "server metadata", int64(d.servers.nameBytes()), MaxRegistrationBytes),
		streams.Usage("event_streams", "event streams", int64(d.streams.len()), MaxStreams),
		quotas.Usage("quotas", "quotas", int64(d.quotas.len()), MaxQuotas),
		quotas.Usage("quota_bytes", "salts with a quota", int64(d.quotas.nameBytes()), MaxQuotaBytes),
		kafka.Usage("kafka_partitions", "Kafka partitions", int64(d.positions.len()), MaxPositions),
		kafka.Usage("kafka_partition_bytes", "Kafka partition names", int64(d.positions.nameBytes()), MaxPositionBytes),
	}
}

// jobLimitUsage returns the usage of the limits on running jobs. The caller holds d.mu.
func (d *Directory) jobLimitUsage() []limits.Usage {
	var numMoves, numCopies, tokens, hashBytes int64
	for id := range d.jobs.active {
		switch job, _ := d.jobs.byID.get(id); {
		case !job.Running():
		case job.Kind == registry.CommandMove:
			numMoves++
			tokens += job.Move.TokenCount
			hashBytes += job.Move.Chunks() * job.Move.Prompt.HashBytes
		case job.Kind == registry.CommandDrain, job.Kind == registry.CommandWarm:
			numCopies++
		}
	}
	const advice = "start fewer at a time; kvctrld events --status running lists them"
	moves := limits.Group{Effect: "new moves are rejected", Advice: advice}
	copies := limits.Group{Effect: "new drains and warm-ups are rejected", Advice: advice}
	return []limits.Usage{
		moves.Usage("running_moves", "running moves", numMoves, MaxRunningMoves),
		moves.Usage("move_tokens", "tokens in running moves", tokens, MaxMoveTokens),
		moves.Usage("move_hash_bytes", "hashes in running moves", hashBytes, MaxMoveHashBytes),
		copies.Usage("running_copies", "running drains and warm-ups", numCopies, MaxRunningCopies),
	}
}
