// Package skipreason explains why a drain or a warm-up did not copy some chunks, so that the CLI and the web UI use the
// same words.
package skipreason

// Explanations maps the reason codes for chunks that a job skipped to explanations for the user.
var Explanations = map[string]string{
	"tokens_forgotten": "no replica has the token IDs of these chunks; " +
		"kvctrld status shows whether the store is degraded",
	"parent_unknown": "an earlier chunk of the prompt was never reported with token IDs, " +
		"or --hash-algorithm differs from that of the MP servers",
	"no_tokens": "the server reports no token IDs, so its chunks cannot be prefetched; " +
		"this happens in LMCache's transfer mode engine_driven",
	"no_other_server": "no other MP server can take these chunks: there is none, " +
		"or the others are drained, buffer-only or without an engine for the model",
	"target_unreachable": "the MP servers that could take these chunks do not respond or miss heartbeats; " +
		"kvctrld status names them",
	"no_room": "the other servers are full of chunks that are worth more",
	"not_loaded": "the prefetches failed, found nothing or were never reported; " +
		"servers need P2P or shared storage, free L1 memory and working event reporting",
	"reports_delayed": "the events of the server with the other copy arrive late, so the copy cannot be confirmed; " +
		"drain again when its agent or Kafka has caught up",
	"no_source_engine": "no engine for the model is connected to the drained server, so it cannot read its L2; " +
		"drain it before stopping its engines",
	"not_staged": "the drained server did not load these chunks from its L2; check its log and its disk",
	"prefetch_unsupported": "LMCache cannot prefetch this model " +
		"(sliding-window or recurrent layers with --separate-object-groups)",
	"unconfirmed": "the copies on other servers may be temporary; --l2-prefetch-policy retain avoids that",
	"not_indexed": "the server holds chunks whose events were lost, so kvctrl cannot copy them",
	"evicted":     "the server deleted these chunks before they were copied; stop its traffic or raise --max-rate",
}
