// Package simulation tests the coordinator's planners in a deterministic simulation. Only tests import it.
//
// One event queue drives the real directory, the real planners and the cache model of package mpmodel through random
// workloads and faults. An oracle that knows the true contents of every server checks each delete, each drain verdict,
// each lease and the index. A seed always produces the same run.
//
//	go test ./coordinator/simulation -run Seeds -sim.runs 10000
//	go test ./coordinator/simulation -run Seeds -sim.replay 7
//
// DESIGN.md describes the faults and the invariants.
package simulation
