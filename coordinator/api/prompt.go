package api

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// This file parses, validates and hashes the prompts in request bodies.

// promptFields are the body fields that name a prompt in a delete or a prefetch. As in LMCache, they include the model
// and the world size.
var promptFields = orKeys(rest.Schema{
	fieldStoredModel,
	requiredField(wire.FieldWorld, "World size (number of ranks) of the engine."),
	wire.FieldTokens,
	wire.FieldSalt,
	wire.FieldTags,
})

// pinnedPromptFields are the body fields that name the prompt of a pin.
var pinnedPromptFields = orKeys(rest.Schema{
	fieldStoredModel, fieldAnyWorldSize, wire.FieldTokens, wire.FieldSalt, wire.FieldTags,
})

// fieldStoredModel is the model_name field of a write.
var fieldStoredModel = requiredField(wire.FieldModel,
	"Name under which LMCache stores the model, or a served name that the pod map translates.")

// fieldAnyWorldSize is the world_size field of a request that applies to every world size by default.
var fieldAnyWorldSize = withDoc(wire.FieldWorld, "World size (number of ranks) of the engine. Default: any.")

// withDoc returns a copy of a body field with another OpenAPI description.
func withDoc(field rest.Field, doc string) rest.Field {
	field.Doc = doc
	return field
}

// requiredField returns a copy of a body field that is required and has another OpenAPI description.
func requiredField(field rest.Field, doc string) rest.Field {
	field.Required = true
	return withDoc(field, doc)
}

// promptFromBody returns the token IDs, model, world size, salt and tags in a validated request body. The lookup routes
// use the faster parsers of package wire instead.
func promptFromBody(body rest.Values) wire.Lookup {
	prompt := wire.Lookup{
		Model: body["model_name"].Str,
		World: int(body["world_size"].Int()),
		Salt:  body["cache_salt"].Str,
	}
	// Neither conversion can fail, because the body's schema has validated both fields.
	prompt.Tags, _ = wire.TagsOf(body["tags"].Texts)
	prompt.Tokens, _ = rest.TokenIDs(body["token_ids"].Ints, nil)
	prompt.Model, prompt.Tags = wire.Indexed(prompt.Model, prompt.Tags)
	return prompt
}

const (
	// maxPromptKeys limits the number of keys (chunks times ranks) that one request's prompt may expand to.
	maxPromptKeys = 1_000_000
	// bytesPerTokenID is the size of a token ID in memory and in log entries.
	bytesPerTokenID = 4
)

// validatePrompt returns a 400 error with LMCache's message if a prompt's salt or model name is invalid. The parser has
// checked its length.
func validatePrompt(prompt *wire.Lookup) error {
	if err := wire.CheckSalt(prompt.Salt); err != nil {
		return badRequest(err.Error())
	}
	if err := wire.CheckModel(prompt.Model); err != nil {
		return badRequest(err.Error())
	}
	return nil
}

// hashPrompt validates the prompt in bufs.request and stores its chunk hashes in bufs.search. It returns the ranks of
// the requested world size, in groups of up to 16. Each chunk has one key per rank.
func (s *Server) hashPrompt(bufs *lookupBuffers) (rankGroups []chunks.RankSet, err error) {
	prompt := &bufs.request
	if err := validatePrompt(prompt); err != nil {
		return nil, err
	}
	if err := s.prompts.Hash(prompt.Tokens, &bufs.search); err != nil {
		return nil, err
	}
	worldSize := max(prompt.World, 1)
	if numKeys := len(prompt.Tokens) / bufs.search.Size * worldSize; numKeys > maxPromptKeys {
		return nil, errTooManyKeys(numKeys)
	}
	keyGroup := chunks.Family{Model: prompt.Model, Salt: prompt.Salt, Tags: prompt.Tags, Width: bufs.search.Width}
	return chunks.SingleNodeLayout(keyGroup, worldSize), nil
}

// ranksPerGroup is the number of bits in the rank mask of a rank group (chunks.RankSet.All).
const ranksPerGroup = 16

// promptKeys hashes the prompt in bufs.request, and returns one key for each chunk and rank, and the number of chunks.
// A prompt that is shorter than one chunk has no keys.
func (s *Server) promptKeys(bufs *lookupBuffers) (keys []chunks.Key, numChunks int, err error) {
	rankGroups, err := s.hashPrompt(bufs)
	if err != nil || bufs.search.Width == 0 {
		return nil, 0, err
	}
	for hash := range slices.Chunk(bufs.search.Hashes, bufs.search.Width) {
		for _, group := range rankGroups {
			for bit := range ranksPerGroup {
				if group.All&(1<<bit) != 0 {
					keys = append(keys, group.Key(hash, chunks.JoinRank(group.Ranks, bit)))
				}
			}
		}
	}
	return keys, len(bufs.request.Tokens) / bufs.search.Size, nil
}

// toServerPrompt converts a prompt to the format of the requests that kvctrl sends to MP servers.
func toServerPrompt(prompt wire.Lookup) plan.Prompt {
	tokenIDs := make([]int64, len(prompt.Tokens))
	for i, id := range prompt.Tokens {
		tokenIDs[i] = int64(id)
	}
	return plan.Prompt{
		Model:     prompt.Model,
		WorldSize: int64(prompt.World),
		Salt:      prompt.Salt,
		Tags:      prompt.Tags,
		Tokens:    tokenIDs,
	}
}
