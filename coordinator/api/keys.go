package api

import (
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// A pin, a release, a delete and a prefetch name their chunks either by a prompt or by keys. This file parses the keys.

// fieldNamedKeys is the alternative to the fields of a prompt.
var fieldNamedKeys = withDoc(wire.FieldKeys, "Instead of a prompt: up to 10,000 keys, as GET /directory/keys lists "+
	"them. A key stands for its chunk in every rank and object group.")

// orKeys returns the fields of a prompt together with fieldNamedKeys, which makes the required ones optional.
func orKeys(prompt rest.Schema) rest.Schema {
	fields := slices.Concat(prompt, rest.Schema{fieldNamedKeys})
	for i := range fields {
		if f := &fields[i]; f.Required {
			f.Required = false
			f.RequiredWithout = fieldNamedKeys.Name
			f.Doc += " Required without keys."
		}
	}
	return fields
}

// namedChunks are the chunks that a request names by keys.
type namedChunks struct {
	groups []*wire.Named // empty if the request names a prompt
	// numKeys counts the keys in the request, and numChunks their distinct hashes.
	numKeys, numChunks int
}

// namedFromBody returns the chunks that a validated body names by keys. It rejects the fields in needPrompt beside
// them.
func namedFromBody(body rest.Values, needPrompt ...string) (named namedChunks, err error) {
	raw := body[fieldNamedKeys.Name].Raw
	if named.groups, named.numKeys, err = wire.ReadNamed(raw); err != nil {
		return named, err
	}
	hasKeys, hasTokens := named.numKeys > 0, len(body["token_ids"].Ints) > 0
	switch {
	case raw == nil:
		return named, nil
	case hasKeys == hasTokens:
		return named, valueError("supply exactly one of 'keys' or 'token_ids'", []byte("null"), "body")
	case hasTokens && body["model_name"].Str == "":
		return named, valueError("'model_name' is required with 'token_ids'", []byte("null"), "body")
	case hasTokens:
		return named, nil
	}
	for _, name := range needPrompt {
		if body[name].Present {
			return named, valueError(name+" is only supported with token_ids", []byte("null"), "body")
		}
	}

	expanded := 0
	hashes := map[string]bool{}
	for _, group := range named.groups {
		expanded += group.NumChunks() * len(group.Ranks)
		for hash := range slices.Chunk(group.Hashes, group.Width) {
			hashes[string(hash)] = true
		}
	}
	if expanded > maxPromptKeys {
		return named, errTooManyKeys(expanded)
	}
	named.numChunks = len(hashes)
	return named, nil
}

// counted returns the chunks in the form in which they are pinned and released.
func (n namedChunks) counted() []directory.NamedChunks {
	all := make([]directory.NamedChunks, len(n.groups))
	for i, group := range n.groups {
		all[i] = directory.NamedChunks{
			Scope: directory.PinScope{Namespace: group.Namespace, World: group.World},
			Width: group.Width, Hashes: group.Hashes, OtherRanks: group.Ranks[group.World:],
		}
	}
	return all
}

func errTooManyKeys(numKeys int) error {
	return badRequest(fmt.Sprintf("too many keys in a single request (limit=%d, got=%d)", maxPromptKeys, numKeys))
}

// requireWorld returns an error if a command for a prompt has no world size. The schema lets such a body pass if it has
// an empty list of keys.
func requireWorld(body rest.Values, named namedChunks) error {
	if named.numKeys == 0 && !body["world_size"].Present {
		return valueError("'world_size' is required with 'token_ids'", []byte("null"), "body")
	}
	return nil
}
