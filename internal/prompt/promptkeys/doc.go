// Package promptkeys converts prompts into the chunk keys that workers report, and detects which hash profile and
// chunk size a fleet uses.
//
// A candidate is a combination of hash profile and chunk size. A Finder with a fixed profile has one candidate and
// never tries another. With Auto, the candidates are the profiles from lmcache.AutoCandidates at each configured
// chunk size. A candidate is "in use" after it has hit on a full chunk.
//
// A lookup hashes the prompt's first chunk with each candidate in use, and runs a full search with each one that
// hits. One lookup can therefore find engines with different profiles. The lookup probes the unused candidates after
// a miss, and also after one in sixteen hits. See DESIGN.md for the cost.
//
//	f, err := promptkeys.New(promptkeys.Options{Profile: "auto", Seeds: seeds, ChunkSizes: []int{256}})
//	result := f.Find(reg, promptkeys.Prompt{Tokens: tokens}) // look up a prompt
//	findings := f.Diagnose(reg, p)                           // try every candidate
//	keys, ok := f.KeysOf(reg, "vllm-0", tokens)              // the keys that one instance uses for a prompt
//	key, ok := keys.Last(512)                                // key of the last chunk in the first 512 tokens
//	stats := f.Stats(reg)                                    // for the status endpoint and metrics
//
// The state of a Finder (the candidates in use, their hit counts, and the candidate with which each instance was
// found) is bounded and local to the process. Each replica rebuilds the state from its own lookups after a restart.
// The package never modifies the registry.
//
// The package starts no goroutines, and all methods are safe for concurrent use.
package promptkeys
