// Package prompt has what both planes share about prompts: the limits on their length, the TTL of their pins, and the
// hashes that identify them without a hash profile.
package prompt

import "fmt"

const (
	// MaxCoordinatorTokens is the limit of LMCache's coordinator, which applies below /directory and /cache.
	MaxCoordinatorTokens = 1_000_000
	// MaxTokens applies to all other routes. Some models have a context of 1,048,576 tokens.
	MaxTokens = 1 << 21
	// MaxPooledTokens is the largest capacity with which a buffer of token IDs is reused. Coding assistants send
	// hundreds of thousands, and new memory for them costs more than parsing.
	MaxPooledTokens = 1 << 20
)

// LimitMessage returns LMCache's error message for a field with too many elements.
func LimitMessage(field string, limit, got int) string {
	return fmt.Sprintf("too many %s in a single request (limit=%d, got=%d)", field, limit, got)
}
