// Package pinttl has the rules for the field ttl_seconds, which the pins of both planes share.
package pinttl

import "regexp"

// MaxSeconds is the longest TTL, about ten years.
const MaxSeconds = 10 * 366 * 24 * 3600

// Lookalikes matches the names of fields that were probably meant as a TTL. Ignoring one would make a pin permanent.
var Lookalikes = regexp.MustCompile(`(?i)^(ttl|expir|lease|duration|lifetime|time_?to_?live)|_ttl($|_)`)

// Hint is the error text for such a field.
const Hint = "set the TTL with ttl_seconds"
