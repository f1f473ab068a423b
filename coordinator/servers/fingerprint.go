package servers

import (
	"crypto/sha256"
	"fmt"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/encoding/fixedtext"
)

// A fingerprint distinguishes a retry from a different request that reuses the operation ID. It is stored with the
// operation, so the text that it hashes must never change.

// fingerprint returns a 128-bit hash of an operation's parameters, each of which is a JSON value.
func fingerprint(parameters ...string) [16]byte {
	sum := sha256.Sum256([]byte("[" + strings.Join(parameters, ",") + "]"))
	return [16]byte(sum[:16])
}

func (r *Request) fingerprint() [16]byte {
	parameters := []string{
		fixedtext.JSON(r.Server), promptText(r.Prompt), fixedtext.JSON(r.Tier), strconv.FormatBool(r.Force),
	}
	for _, n := range r.Named {
		parameters = append(parameters,
			fmt.Sprintf(`"%x %x %x %d %d %x"`, n.Model, n.Salt, string(n.Tags), n.World, n.Width, n.Hashes))
	}
	if r.OptionalTags != nil {
		parameters = append(parameters, fmt.Sprintf(`"%x"`, r.OptionalTags))
	}
	return fingerprint(parameters...)
}

func promptText(p plan.Prompt) string {
	text := fmt.Appendf(nil, `{"model_name":%s,"world_size":%d,"token_ids":[`, fixedtext.JSON(p.Model), p.WorldSize)
	for i, id := range p.Tokens {
		if i > 0 {
			text = append(text, ',')
		}
		text = strconv.AppendInt(text, id, 10)
	}
	text = fmt.Appendf(text, `],"cache_salt":%s`, fixedtext.JSON(p.Salt))
	if p.Tags != "" {
		var tags []string
		for name, value := range p.Tags.All() {
			tags = append(tags, fixedtext.JSON(name)+":"+fixedtext.JSON(value))
		}
		text = fmt.Appendf(text, `,"tags":{%s}`, strings.Join(tags, ","))
	}
	return string(append(text, '}'))
}
