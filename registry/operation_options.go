package registry

import "github.com/kvctrl/kvctrl/internal/encoding/codec"

// CommandOptions says what a pin, an unpin or a move was asked to do. It is stored from Level11 on.
type CommandOptions struct {
	// Recorded is false for other commands, and for those from before Level11. The other fields are then zero.
	Recorded bool
	Copy     bool   // a move keeps the chunks at its source
	All      bool   // an unpin releases all pins
	TTL      Micros // of a pin; 0 if it does not expire
}

func (o *CommandOptions) fields(f *codec.Fields) {
	f.Flags(&o.Recorded, &o.Copy, &o.All)
	codec.Ints(f, &o.TTL)
}
