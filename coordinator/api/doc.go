// Package api is the HTTP API of LMCache's MP coordinator, as every replica of the cluster
// serves it: the endpoints that MP servers use, which answer as LMCache's own coordinator
// does, and those about the cluster that the other plane's REST server has, too.
//
// MP servers register (/instances), have their chunk size confirmed (/config/chunk-size) and
// report what they store (/events). Routers and operators ask where chunks are (/directory), how
// much there is (usage), and what is missing (/status, /metrics).
// Operators limit tenants (/quota) and have MP servers delete or load chunks (/cache).
//
// Usage:
//
//	s, err := api.New(api.Options{Addr: ":9300", Node: node, State: fsm, Directory: dir, Outbox: outbox})
//	err = s.Open()     // starts listening; Addr returns the address
//	err = s.Serve(ctx) // until ctx ends; then lets running requests finish
//	cluster.Options{PeerHandlers: map[string]http.Handler{"/rest/": s.PeerHandler()}}
//
// Changes of the directory are log entries (package coordinator). Any replica may propose
// them, because the node sends them to the leader (Submit). Changes of the cluster are
// requests that httpapi/replica forwards to the leader, under the same paths as those of
// httpapi. So a process that serves both planes mounts httpapi's PeerHandler alone.
//
// What is on this port stands in Server.parts, by concern: endpoints with their metrics. Each feature that
// LMCache's coordinator lacks, or has only if it is asked to, is one of them: quotas and
// pins, CacheBlend, questions of routers, diagnoses, Kafka, repairs. A body's fields are described once, by a
// rest.Schema, which reads, checks and documents them.
//
// Callers: internal/app.
//
// Goroutines: those of rest.Server and replica.Server. Handlers share only atomics, the
// directory and the metrics.
package api
