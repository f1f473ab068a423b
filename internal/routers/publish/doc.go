// Package publish sends KV events in vLLM's format to routers, so that routers know which chunks each
// pod can load from its MP server.
//
// There are two kinds of connections. llm-d binds a socket, so the leader opens an outbound connection
// to it and publishes the events of all pods. Dynamo and vllm-router open an inbound connection to one
// port per pod, which every replica serves from its own state.
//
//	p := publish.New(publish.Options{Source: feed, Map: watcher, Connect: addresses, Ready: node.Ready})
//	serve = append(serve, p.Serve)
//	tasks = append(tasks, cluster.LeaderTask{Name: name, Run: p.Lead})
//
// Goroutines: Serve starts one that follows the source and one per port. Each connection has two more.
// Serve and the leader task wait for the goroutines that they start. One mutex guards the shared state;
// it is never held while a batch is encoded or sent.
//
// DESIGN.md explains the design, and docs/glossary.md defines the terms.
package publish
