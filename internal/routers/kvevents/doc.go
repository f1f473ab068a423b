// Package kvevents encodes and decodes vLLM's KV events. A KV event reports that a cache has stored or removed blocks.
// vLLM, SGLang and LMCache publish these events over ZeroMQ, and routers subscribe to them.
//
// A ZeroMQ message has three frames: a topic, a sequence number, and a MessagePack batch of events. vLLM encoded each
// event as an array up to 0.23 and has used a map since 0.24, and each release adds fields. Batch.Read accepts all of
// these versions. AppendBatch writes only the fields that all tested routers accept.
//
// testdata/kv-events.jsonl holds recorded messages from many releases, and the result of each router's decoder for
// them. docs/glossary.md defines the terms.
package kvevents
