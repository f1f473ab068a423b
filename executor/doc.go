// Package executor sends commands to LMCache workers: clear, pin, compress, decompress
// and move. Only the leader does that. The package also asks workers for their health, on
// any replica.
//
// A command is an event in the log. Do takes these steps:
//
//  1. Plan the command: which workers get which message. An impossible command is refused
//     here, and nothing is logged.
//  2. Commit the entry "event created". From now on, the event id stands for this
//     command.
//  3. Wait until every worker of the command is free (each has at most one request in
//     flight), and look up the workers again.
//  4. Commit the entry "event running". From now on, workers may have received the
//     command.
//  5. Send the messages to all workers at the same time, each with a deadline.
//  6. Commit the entry "event finished" with the outcome of every worker.
//
// A leader that is lost between steps 4 and 6 leaves a running event. The first entry of
// the next term marks it as interrupted, and no leader sends it again. Together with a
// transport that never resends, this guarantees that a worker gets a command at most
// once. DESIGN.md describes what clients are told in this case.
//
// The executor never changes the index: the workers' own admits and evicts do. The entry
// that ends a move says which of these to expect from the destination (move.go).
//
// What this has in common with commands of other planes is in executor/lifecycle: steps 2, 4
// and 6, who may repeat a command, and whose goroutine it is.
//
// A health check is not an event. It changes nothing, and monitoring repeats it so often
// that it would fill the log.
//
// Concurrency: all methods may be called from any goroutine.
package executor
