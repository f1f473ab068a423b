// Package routers defines the types and interfaces that connect kvctrl's two planes to KV-cache-aware routers, such
// as llm-d, Dynamo and vllm-router.
//
// A router learns where a prompt is cached in one of two ways:
//
//   - The router sends a query for each request. A Finder matches the Query against its index, and returns a
//     PrefixMatch for each server or pod.
//   - The router builds its own index from KV events. A Source reports every Chunk and the servers that hold it, and
//     kvctrl publishes the changes.
//
// The planes implement these interfaces. The subpackages use only the interfaces, and import neither plane:
//
//   - query serves POST /query.
//   - publish sends KV events to routers.
//   - engines subscribes to the KV events of vLLM engines, and indexes the engines' own caches.
//   - podmap maps each MP server or in-process engine to the pod addresses that routers use.
//   - kvevents encodes and decodes vLLM's KV event format.
//
// docs/glossary.md defines the terms.
package routers
