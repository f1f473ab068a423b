// Package api is the HTTP API of the coordinator plane. Every replica serves it. The API is compatible with LMCache's
// MP coordinator, and adds routes for routers and for operating the cluster.
//
// MP servers register (/instances), confirm their chunk size (/config/chunk-size) and report cache events (/events).
// Routers and operators look up where chunks are cached (/directory, /query). Operators set tenant quotas (/quota),
// pin, prefetch, move and delete prompts (/cache), drain servers, and monitor the fleet (/status, /metrics).
//
// Usage:
//
//	s, err := api.New(api.Options{Node: node, State: fsm, Directory: dir, Outbox: outbox})
//	err = s.Open()     // starts listening; Addr returns the address
//	err = s.Serve(ctx) // serves until ctx ends, then lets running requests finish
//	cluster.Options{PeerHandlers: map[string]http.Handler{"/rest/": s.PeerHandler()}}
//
// A request takes one of four paths:
//   - A read is served from this replica's state (routes.go, lookup.go).
//   - A write that only changes the directory, such as a registration, a quota or a pin, is a log entry. Any replica
//     proposes the entry, and Node.Submit delivers it to the leader (propose.go).
//   - Cache events are queued in this replica's outbox, which commits them to the log (events.go).
//   - A command to an MP server, or a change of the Raft cluster, is a replica.Mutation, which is forwarded to the
//     leader and executed there (commands.go). Both planes forward changes of the cluster under the same paths, so
//     a process that serves both planes mounts only httpapi's PeerHandler.
//
// Server.features lists all routes and metrics. Each request body is defined once, as a rest.Schema that parses,
// validates and documents its fields. docs/glossary.md defines the terms, and DESIGN.md explains the decisions.
//
// Concurrency: the package starts no goroutines beyond those of rest.Server and replica.Server. Handlers run
// concurrently, and share only values that are safe for concurrent use.
package api
