package fsm

import (
	"errors"
	"fmt"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// RejectedError is the result of an entry that this build cannot apply. The FSM stops
// there: this entry and all later ones stay unapplied.
type RejectedError struct {
	Index   uint64 // log index; 0 if the entry is not in a log (Check, Decode)
	Type    Type
	Version uint8
	Unknown bool // true if the entry is intact but was written by a newer build
	Reason  string
	advice  string
}

func (e *RejectedError) Error() string {
	where := "entry"
	if e.Index != 0 {
		where = fmt.Sprintf("log entry %d", e.Index)
	}
	s := fmt.Sprintf("%s (type %d, version %d): %s", where, uint8(e.Type), e.Version, e.Reason)
	if e.Index != 0 {
		s += ": " + e.advice
	}
	return s
}

// advice classifies a refused entry. Its value tells the operator how to recover.
type advice string

const (
	damaged advice = "this replica's log is damaged here: stop the replica, wipe its data directory and let it " +
		"rejoin, or restore the cluster from a snapshot if every replica reports this"
	unknown  advice = "a newer build wrote it: upgrade this replica; its data is intact"
	panicked advice = "this replica applies nothing after it: report this with the entry's index and the stack in " +
		"the log, and restore from a snapshot with a build that has the fix"
	outdated advice = "a build from before the first release wrote it: use that build, or start with an empty data " +
		"directory"
)

// refuse returns a RejectedError with a formatted reason. Call withEntry on the error to identify the entry.
func refuse(a advice, format string, args ...any) *RejectedError {
	return &RejectedError{Unknown: a == unknown, Reason: fmt.Sprintf(format, args...), advice: string(a)}
}

// withEntry records the log index, type and version of the refused entry in e, and returns e.
func (e *RejectedError) withEntry(index uint64, entry []byte) *RejectedError {
	env := envelopeOf(entry)
	e.Index = index
	e.Type = env.typ
	e.Version = env.version
	return e
}

// rejectionOf converts the reader's decoding error to a RejectedError. It returns nil if the reader has no error.
func rejectionOf(c *codec.Reader) *RejectedError {
	switch {
	case c.Err == nil:
		return nil
	case c.Newer:
		return refuse(unknown, "%v", c.Err)
	}
	return refuse(damaged, "%v", c.Err)
}

// Rejection returns the *RejectedError in the result of Apply, or nil if the entry was applied. Any other error in a
// result comes from an entry that was applied.
func Rejection(result any) error {
	var refused *RejectedError
	if err, ok := result.(error); ok && errors.As(err, &refused) {
		return refused
	}
	return nil
}
