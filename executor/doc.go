// Package executor sends commands to LMCache workers: clear, pin, unpin, compress,
// decompress and move. Only the leader does that. The package also asks workers for their
// health, on any replica.
//
// A command is an event in the log. Do takes these steps:
//
//  1. Plan the command: which workers get which message. An impossible command is refused
//     here, and nothing is logged.
//  2. Admit the command, and join the queues of its workers. From now on, the event id stands
//     for it.
//  3. Wait until it is first in those queues and its workers have finished all earlier requests,
//     and look up the workers again. A move also checks that its destination responds.
//  4. Commit the entries "event created" and "event running" in one round, unless the first
//     is in the log already. From now on, workers may have received the command.
//  5. Send the messages to all workers at the same time, each with a deadline.
//  6. Commit the entry "event finished" with the outcome of every worker. The command leaves the
//     queues before that, unless the next one needs something from the entry.
//
// Steps 2, 4 and 6 are those of executor/lifecycle, which commands of all planes share. No leader
// repeats a command that may have been sent, and the transport never resends, so a worker gets it
// at most once. DESIGN.md describes what clients are told if the leader is lost.
//
// An operation (operation.go) takes these steps for every command. A move embeds one, and adds its
// own steps, which move.go shows from top to bottom.
//
// The executor never changes the index: the workers' own admits and evicts do. It reads the
// index to check their responses (effect.go), and before a move deletes anything (move.go).
//
// A health check is not an event. It changes nothing, and monitoring repeats it so often
// that it would fill the log.
//
// The files named unmodified_*.go work around bugs in LMCache that the engine plugin repairs. Skip
// them on a first reading.
//
// Concurrency: all methods may be called from any goroutine.
package executor
