// Package lifecycle records the execution of a cache command in the Raft log, as an operation (a registry.Event). Both
// planes use it. Only the leader runs commands. Runner.Do takes these steps:
//
//  1. Plan the command, and admit it (admit.go). A rejected command is not logged.
//  2. Call the command's Work, which may wait for its workers.
//  3. Before it sends anything, the Work calls Begin, which commits the entries "created" and "running" in one round
//     (log.go). The event ID now stands for this command, and others may have received it. If a command is detached or
//     has to wait, "created" is committed earlier.
//  4. Commit the entry "finished" with the outcome.
//
// A second request with the same ID gets the same outcome.
//
// A leader that is lost between steps 3 and 4 leaves a running event. The first entry of the
// next term marks it as interrupted, and no leader repeats it.
//
// Concurrency: all methods may be called from any goroutine. Every command has its own
// goroutine, which Do starts and Lead waits for. When leadership is lost, all commands
// therefore end before those of the next term can start.
package lifecycle
