// Package app creates the components of a replica, connects them, and runs them (app.go, parts.go). cmd/kvctrld reads
// the flags, files and environment variables, and passes the result as a Config.
//
// Usage:
//
//	err := app.Run(ctx, config, discover, onConfigured, log) // runs until ctx ends or a component fails
//
// Goroutines: the components start their own. Run returns when all of them have ended.
package app
