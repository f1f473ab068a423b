// Package e2e tests the real kvctrld binary as a process: it builds it once, starts it on
// free ports with its own data directory, sends requests over HTTP and ZMQ, kills it and
// starts it again.
//
// The harness is in the files harness_*_test.go, and the tests of the web UI in page_*_test.go.
//
//	r := Start(t, Options{Args: []string{"--worker-deadline", "2s"}})
//	...            // r.URL("/lookup"), r.PullAddr(), r.ReplyAddr(), r.HeartbeatAddr()
//	r.Kill()       // SIGKILL, waits for the process to exit
//	r.Restart()    // same data directory, same ports; returns when it is ready
//	r.Terminate()  // SIGTERM, returns the exit code
//
// A cluster consists of several replicas:
//
//	c := StartCluster(t, 3, ClusterOptions{Namespaces: true})
//	leader := c.Leader()
//	c.Isolate(leader)   // c.Cut for one direction; c.Heal undoes it
//	leader.Pause()      // SIGSTOP; leader.Resume()
//	c.Await()           // all running replicas are ready and agree on the leader
//	c.Converge()        // the same digest at the same index on all
//
// Other tests replay LMCache's recorded responses (testdata/rest.jsonl,
// zmq.jsonl, fleets.json) against the binary; DESIGN.md says how they are compared.
//
// Cluster tests have a long form: -e2e.long. BenchmarkRestart fills a replica with
// -e2e.keys keys.
//
// Goroutines: one for each running process, which exits with the process; Kill, Terminate
// and the test's cleanup wait for it.
//
//test:tier nightly
//test:race never
package e2e
