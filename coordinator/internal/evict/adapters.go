package evict

import "github.com/kvctrl/kvctrl/coordinator/internal/l2adapter"

// Adapter identifies one L2 adapter of one server.
type Adapter = l2adapter.Adapter

// Pools describes how servers access their L2 pools.
type Pools = l2adapter.Pools

// See package l2adapter.
var (
	IsNative             = l2adapter.IsNative
	DeletesWithoutReport = l2adapter.DeletesWithoutReport
)
