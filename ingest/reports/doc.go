// Package reports collects what in-process engines say about themselves in their heartbeats: the sources of their
// prompt tokens, how many cache events they have sent, and how they hash a prompt. From that it derives the served hit
// rate, the likely reason for a drop, and the workers whose events do not arrive. It also looks up samples of the
// chunks that they compute, for the recomputed share.
//
// None of this is replicated state. Any replica may receive a heartbeat, so each passes its reports on to the others,
// and each keeps its own ledger. DESIGN.md explains why the ledgers agree.
package reports
