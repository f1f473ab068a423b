package disk

import "errors"

// Package cluster offers these errors under the same names, and describes them there.
var (
	ErrStore     = errors.New("log store failed")
	ErrDiskSpace = errors.New("not enough disk space")
	ErrDataDir   = errors.New("data directory")
	ErrDamaged   = errors.New("damaged")
)
