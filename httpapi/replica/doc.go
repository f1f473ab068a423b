// Package replica adds the cluster-aware parts that the REST servers of both planes share to package rest.
//
//   - A Route describes one endpoint. The router, the metrics and the OpenAPI document are all derived from the route
//     table (route.go, openapi.go).
//   - A Mutation is a write that only the leader can execute. Any replica accepts the request, and executes it or
//     forwards it to the leader, with retries (mutation.go, retry.go, forward.go, peer.go).
//   - A command is a mutation with a prompt, which may wait for an engine. Its body needs a byte budget until the
//     leader has accepted it (admit.go). If it is slow, its request then follows the replicated record (follow.go).
//   - Middleware authenticates, authorizes and rate-limits clients (auth.go).
//   - Both planes serve the same routes for membership, backups, operations, status, metrics and the web UI
//     (admin.go, backup.go, operations.go, status.go, metrics.go, page.go).
//   - A server stops in steps, so that leadership can be transferred without failing requests (server.go).
//
// Usage:
//
//	s := replica.New(replica.Options{REST: options, Node: node, State: fsm})
//	s.Handle(s.Routed(append(s.CommonRoutes(), ownRoutes...), document))
//	cluster.Options{PeerHandlers: map[string]http.Handler{"/rest/": s.PeerHandler()}}
//
// docs/glossary.md defines the terms; in this package, "event" is the legacy name of an operation.
//
// Goroutines: Serve owns one that samples the activity history. An attempt of a mutation may own one that watches for
// the loss of the leader, or for a slow command.
package replica
