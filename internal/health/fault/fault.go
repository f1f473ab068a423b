// Package fault decides whose fault a failed command is, from the cause in its record.
package fault

import "github.com/kvctrl/kvctrl/registry"

// The causes of a move that are more precise than the error code that its client gets. They are stored in the log.
const (
	// The destination has failed its check, so nothing was sent. Silent means that it has not responded for a while.
	DestinationUnreachable = "destination_unreachable"
	DestinationSilent      = "destination_silent"
	// TransferStalled means that the source has given up on the destination.
	TransferStalled = "transfer_stalled"
	// DestinationError means that the destination has rejected the chunks.
	DestinationError = "destination_error"
	// Incompatible means that the engines cannot use each other's chunks.
	Incompatible = "incompatible"
	// SourceNoRoom means that the source cannot load the chunks. For a move, no_room is about its destination.
	SourceNoRoom = "source_no_room"
)

// Code returns the error code of a command that has not succeeded. For most causes, that is the cause itself.
func Code(command *registry.Event) string {
	switch command.Cause {
	case DestinationUnreachable, DestinationSilent:
		return "unreachable"
	case SourceNoRoom:
		return "no_room"
	case TransferStalled, DestinationError, Incompatible:
		switch command.State { // The other ranks may have ended differently.
		case registry.EventPartial:
			return "partial"
		case registry.EventTimedOut:
			return "timeout"
		}
		return "worker_error"
	}
	return command.Cause
}

// Unsent is the cause of a command that was not sent, because of the log or earlier commands.
const Unsent = "unsent"

// HasResponded reports whether the member of a command that has ended has responded to it, even if with an error.
func HasResponded(command *registry.Event) bool {
	switch Code(command) {
	case "timeout", "unreachable", "interrupted", Unsent:
		return false
	}
	return true
}

// Party is who is at fault.
type Party int

const (
	// None means that the members may be healthy. The request, the cluster or a passing condition is the reason.
	None Party = iota
	// Source is the member that the command was for.
	Source
	// Destination is the member to which a move goes.
	Destination
)

// parties has the party at fault for each cause, in any command but a move, and in a move.
var parties = map[string]struct{ command, move Party }{
	"worker_error": {Source, Source},
	"bad_answer":   {Source, Source},
	"unreachable":  {Source, Source},
	"fenced":       {Source, Source},
	"no_effect":    {Source, Source},
	"disagree":     {Source, Source},
	"partial":      {Source, Source},
	"timeout":      {Source, None}, // A source may be waiting for its destination. Package timeouts names both.
	"no_room":      {Source, Destination},

	SourceNoRoom:           {move: Source},
	"not_arrived":          {move: Destination},
	DestinationUnreachable: {move: Destination},
	DestinationSilent:      {move: Destination},
	TransferStalled:        {move: Destination},
	DestinationError:       {move: Destination},

	Incompatible:     {},
	"no_location":    {},
	"compressed":     {},
	"engine_serving": {},
	Unsent:           {},
	"interrupted":    {},
}

// Of returns the party at fault for a command that has not succeeded. isListed is false for the causes of a command
// that became impossible while it waited, such as unknown_instance, for which no member is at fault.
func Of(command *registry.Event) (_ Party, isListed bool) {
	party, isListed := parties[command.Cause]
	if command.Dest.Instance != "" {
		return party.move, isListed
	}
	return party.command, isListed
}
