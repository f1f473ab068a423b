// Package publish tells routers which chunks lie near which pods, as KV events in vLLM's format.
// llm-d waits for publishers, so it is dialled; Dynamo and vllm-router dial one port for each pod.
//
//	p := publish.New(publish.Options{Source: feed, Map: watcher, Connect: addresses, Ready: node.Ready})
//	serve = append(serve, p.Serve)
//	tasks = append(tasks, p.LeaderTask())
//
// Every replica follows the source, and tells the routers that dial it what it has itself. Only the leader dials
// routers.
//
// Callers: cmd. Goroutines: Serve has one that follows the source and one for each port; it and the leader's task have
// two for each connection to a router. Both wait for theirs. One mutex protects the state; it is never held while
// anything is sent.
//
// DESIGN.md explains why it is so.
package publish
