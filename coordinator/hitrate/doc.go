// Package hitrate measures the served hit rate and the recomputed share of a fleet of MP servers.
//
// The leader works in rounds. In each round, it scrapes the counters of the servers, adds their increase to a ledger,
// and publishes the ledger. A server that is slow to respond is left alone for as many rounds as its client.Pacer asks.
//
// Followers get the ledger over the peer port, so every replica reports the same figures, and a new leader continues
// where the old one stopped. The ledger records the last counters of each server together with the totals, so
// continuing from an older copy counts nothing twice. It is not in the Raft log: statistics do not justify a disk write
// every few seconds.
//
// The recomputed share comes from the store events that the leader applies. Only a leader watches them, and it starts
// after it has applied the log, so a replay counts nothing.
//
// The same scrapes show which servers fail to store chunks in L2.
package hitrate
