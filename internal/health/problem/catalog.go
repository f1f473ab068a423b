package problem

import "time"

// The normal times of routine work.
const (
	// electionTime covers an election, or the delay until a replica learns of a change.
	electionTime = 10 * time.Second
	// restartTime covers the restart of a replica, an MP server or a router. It also delays the report of a crash.
	restartTime = 30 * time.Second
	// announcementTime covers the wait for a worker's next heartbeat. Its plugin is unknown until then after a restore
	// or a rise of the format level.
	announcementTime = 45 * time.Second
	// settlingTime covers catching up after a restart, and the first reports of a fleet that has just started.
	settlingTime = 2 * time.Minute
	// overloadTime covers a burst of cache events.
	overloadTime = 5 * time.Minute
	// rolloutTime covers a rollout of all replicas, or an engine that loads its model.
	rolloutTime = 10 * time.Minute
	// repairTime covers the full syncs of several hundred workers, as after a restore.
	repairTime = 15 * time.Minute
)

// The areas of the catalog.
var (
	Cluster        = &Area{Title: "Cluster"}
	ServerSettings = &Area{Title: "MP server settings",
		Intro: "Replicas find these by [probing](../mp/monitoring.md#probes) the servers. Changing a " +
			"server's settings requires a restart, which empties its L1, so leave notices until the next planned one."}
	ServerHealth = &Area{Title: "MP server health"}
	Workers      = &Area{Title: "In-process workers"}
	Storage      = &Area{Title: "Storage", Intro: "`kvctrld storage` also shows the problems of each pool."}
	Routing      = &Area{Title: "Routing"}
	PrefixStore  = &Area{Title: "Prefix store",
		Intro: "KV events and drains miss the chunks whose token IDs a replica " +
			"[cannot store](../mp/reference/prefix-store.md#a-degraded-prefix-store)."}
)

// Areas lists the areas in the order of the reference.
var Areas = []*Area{Cluster, ServerSettings, ServerHealth, Workers, Storage, Routing, PrefixStore}
