// Package promptkeys turns prompts into the keys that workers report, and finds out with
// which hash profile and chunk size a fleet creates them.
//
// A Finder has a list of candidates: a single one if the profile is fixed, otherwise the
// result of lmcache.AutoCandidates for the known seeds, at each chunk size. Candidates that
// have hit are in use. A lookup hashes the prompt's first chunk with each profile in use
// and follows all that hit, so engines with different profiles in one fleet are found
// together. The remaining candidates are only tried if none of these hits, and in one of
// sixteen lookups anyway. With a fixed profile, no other is ever tried. See DESIGN.md for
// the cost.
//
//	f, err := promptkeys.New(promptkeys.Options{Profile: "auto", Seeds: seeds, ChunkSizes: []int{256}})
//	found := f.Find(reg, promptkeys.Prompt{Tokens: tokens}) // a lookup
//	list := f.Diagnose(reg, p)                                // every candidate, for a diagnosis
//	keys, ok := f.KeysOf(reg, "vllm-0", tokens)             // the keys that one instance uses for a prompt
//	key, ok := keys.Last(512)                               // of the last chunk of the first 512 tokens
//	stats := f.Stats(reg)                                   // for people and metrics
//
// What is remembered (the profiles in use, their hits, and the profile with which each
// instance was found) belongs to the process and is bounded. Another replica, or this one
// after a restart, learns it again with its first lookup. The package never changes the
// registry.
//
// Callers: httpapi (lookups, status, metrics, diagnosis), and through internal/app the
// executor, which needs the keys of moved chunks. There are no goroutines, and all methods
// may be called from any.
package promptkeys
