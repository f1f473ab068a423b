// Package admission keeps new commands from taking the CPU time of everything else on an overloaded replica.
//
// Decoders bounds how many bodies are decoded at a time. Throttles remembers whose commands the leader has just
// refused, so that most of the next ones need not be decoded at all. Backlog bounds the commands that wait for
// either. Package replica applies all three, and its DESIGN.md has the reasons.
package admission
