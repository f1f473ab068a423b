// Package agent runs on each GPU node as the coordinator of the local MP server. It is a relay that also scans the
// server's disks.
//
// The agent needs no settings for the server. Registrations and heartbeats pass through the relay, and reveal the
// server's ID, address, API key and restarts. The server's GET /status names its directories. Several servers may share
// one agent.
//
// Scans cannot hold up the relay. They have their own goroutines and connections, and no lock is held during their
// I/O. A system call on a dead mount cannot be canceled, so a scan that is stuck in one is reported and left behind.
//
// Goroutines: Serve owns the relay, the metrics server, two goroutines for each MP server and one for each disk.
package agent
