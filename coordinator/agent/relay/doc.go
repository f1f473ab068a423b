// Package relay is a sidecar proxy between one MP server and the coordinator's replicas. The MP server uses the
// relay's address as its coordinator URL.
//
// An MP server sends each batch of cache events once, to one address, and gives up after 2 s. To prevent the loss of
// events, the relay acknowledges POST /events once the body is in its on-disk queue, the spool. The relay then delivers
// the bodies in order, retrying each until a replica confirms that it is committed. All other requests are proxied,
// with failover between the replicas and with hedging for idempotent requests. docs/glossary.md defines the terms.
//
// Usage:
//
//	r, err := relay.New(relay.Options{Addr: "127.0.0.1:9300", Replicas: urls, DataDir: dir})
//	err = r.Open()     // locks and loads the data directory, and starts listening
//	err = r.Serve(ctx) // blocks until ctx is canceled
//
// Goroutines: Serve owns the HTTP server, and one goroutine each to deliver, to follow the cluster's members and to
// rebalance. A request starts one goroutine per attempt, which ends with the request.
package relay
