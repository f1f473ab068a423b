// Package plural formats counts with their nouns, for messages and tables.
package plural

import "fmt"

// Count formats a number with a noun that takes a regular plural, such as "1 key" or "3 keys".
func Count[N int | int64 | uint64](n N, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}
