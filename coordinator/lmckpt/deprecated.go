package lmckpt

// Deprecated: use AnyExists.
func (p Paths) There() bool { return p.AnyExists() }

// Deprecated: use CheckMissing.
func (p Paths) Lacking() error { return p.CheckMissing() }
