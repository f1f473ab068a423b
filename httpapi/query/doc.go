// Package query serves POST /query, which returns the length of a prompt's cached prefix for each pod and tier. A
// router calls the endpoint once per inference request, to choose the pod with the longest prefix.
//
// The endpoint speaks two protocols. Dynamo's clients send JSON, as they do to Dynamo's standalone indexer. vllm-router
// sends MessagePack, as it does to Mooncake's conductor. Both planes serve the same Endpoint, and every replica
// responds from its own state.
//
// docs/glossary.md defines the terms.
package query
