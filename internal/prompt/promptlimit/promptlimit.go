// Package promptlimit defines how many tokens the prompt of one request may have.
package promptlimit

import "fmt"

const (
	// Coordinator is the limit of LMCache's coordinator, which applies below /directory and /cache.
	Coordinator = 1_000_000
	// Default applies to all other routes. Some models have a context of 1,048,576 tokens.
	Default = 1 << 21
	// Pooled is the largest capacity with which a buffer of token IDs is reused. Coding assistants send hundreds of
	// thousands, and new memory for them costs more than parsing.
	Pooled = 1 << 20
)

// Message returns LMCache's error message for a field with too many elements.
func Message(field string, limit, got int) string {
	return fmt.Sprintf("too many %s in a single request (limit=%d, got=%d)", field, limit, got)
}
