package servers

// This file keeps the former names of exported identifiers, so that existing callers still compile.

// Texts is the former name of TokenReader.
//
// Deprecated: Use TokenReader.
type Texts = TokenReader

// Open is the former name of InFlightOperations.
//
// Deprecated: Use InFlightOperations.
func (c *Commander) Open() int { return c.InFlightOperations() }
