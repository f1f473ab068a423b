// Package admission keeps new commands from taking the CPU time of everything else on an overloaded replica.
//
// Decoders bounds how many bodies are decoded at a time, and CheckComplexity how long each takes. Throttles remembers
// whose commands the leader has just refused, so that most of the next ones need not be decoded at all. Windows does
// the same for commands that would expire. Backlog bounds the commands that wait for the leader. A Turnstile does for a
// flood of lookups what Decoders does for commands. The DESIGN.md of package replica has the reasons.
package admission
