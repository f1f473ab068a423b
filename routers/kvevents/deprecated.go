package kvevents

// End is the former name of EndOfReplay.
//
// Deprecated: Use EndOfReplay.
const End = EndOfReplay

// Number calls SequenceFrame.
//
// Deprecated: Use SequenceFrame.
func Number(number int64) []byte { return SequenceFrame(number) }
