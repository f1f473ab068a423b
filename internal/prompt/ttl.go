package prompt

import "regexp"

// MaxTTLSeconds is the longest TTL of a pin, about ten years.
const MaxTTLSeconds = 10 * 366 * 24 * 3600

// TTLLookalikes matches the names of fields that were probably meant as a TTL. Ignoring one would make a pin permanent.
var TTLLookalikes = regexp.MustCompile(`(?i)^(ttl|expir|lease|duration|lifetime|time_?to_?live)|_ttl($|_)`)

// TTLHint is the error text for such a field.
const TTLHint = "set the TTL with ttl_seconds"
