// Package app is a whole replica: its parts in the order of their start (app.go, parts.go), and what they are told
// (config.go). It reads no flags, files of settings or variables; cmd/kvctrld does.
//
// Usage:
//
//	err := app.Run(ctx, config, discover, begun, log) // until ctx ends, or a part fails
//
// Callers: cmd/kvctrld. Tests may start one without a process, too.
//
// Goroutines: those of the parts. Run returns when all have ended.
package app
