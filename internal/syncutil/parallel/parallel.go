// Package parallel calls a function for several items at once.
package parallel

import "github.com/kvctrl/kvctrl/internal/telemetry/panics"

// Map calls f concurrently for all items, and returns the results in input order. f must enforce its own deadline. If
// it panics, so does Map, once all calls have ended.
func Map[T, R any](items []T, f func(T) R) []R {
	results := make([]R, len(items))
	var calls panics.Group
	for i, item := range items {
		calls.Go(func() { results[i] = f(item) })
	}
	calls.Wait()
	return results
}
