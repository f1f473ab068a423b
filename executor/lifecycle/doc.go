// Package lifecycle records the execution of a cache command in the Raft log, as an operation (a registry.Event). Both
// planes use it. Only the leader runs commands. Runner.Do takes these steps:
//
//  1. Plan the command. An impossible command is rejected here, and nothing is logged.
//  2. Commit the entry "event created". From now on, the event id stands for this command: a
//     second request with the same id gets the same outcome.
//  3. Call the command's Work. Before it sends anything, it calls Begin, which commits the
//     entry "event running": others may have received the command from now on.
//  4. Commit the entry "event finished" with the outcome.
//
// A leader that is lost between steps 3 and 4 leaves a running event. The first entry of the
// next term marks it as interrupted, and no leader repeats it.
//
// Callers: executor, for commands to workers; coordinator/servers, for those to MP servers.
//
// Concurrency: all methods may be called from any goroutine. Every command has its own
// goroutine, which Do starts and Lead waits for. When leadership is lost, all commands
// therefore end before those of the next term can start.
package lifecycle
