package cli

import (
	"io"
	"net/http"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file has the chunk-size command.

// newChunkSize returns the chunk-size command, which shows or changes the chunk size of the MP servers.
func newChunkSize() *clientCommand {
	send := func(c *clientCommand, args []string) ([]byte, error) {
		response, err := c.get(replica.Servers, "/admin/chunk-size")
		if err != nil || len(args) == 0 {
			return response, err
		}
		size, isInteger := values.ParseInteger(args[0])
		newSize := int64(size)
		if !isInteger || newSize < 1 {
			return nil, usageErrorf("invalid chunk size %q: want a positive number of tokens", args[0])
		}
		current, err := decodeResponse[chunkSizeResponse](response, nil)
		if err == nil && current.ChunkSize != 0 && current.ChunkSize != newSize {
			err = c.confirm("all chunks of %d tokens will be removed from the index, and all pins and leases "+
				"will end", current.ChunkSize)
		}
		if err != nil {
			return nil, err
		}
		return c.mutate(replica.Servers, http.MethodPost, "/admin/chunk-size", map[string]any{"chunk_size": newSize})
	}
	c := newRequestCommand("chunk-size [TOKENS]", "show or change the MP servers' chunk size, in tokens",
		send, printChunkSize)
	c.Long = "Shows or changes the chunk size of the MP servers. The first engine to start sets the chunk size, and " +
		"engines with a different size fail to start.\n\n" +
		"Changing the size removes all chunks from the index and releases all pins and leases. Quotas are kept. " +
		"Afterwards, restart the MP servers with the new --chunk-size."
	return c.withYesFlag()
}

// chunkSizeResponse is the response of GET and POST /admin/chunk-size.
type chunkSizeResponse struct {
	ChunkSize    int64 `json:"chunk_size"`    // in tokens; 0 if the chunk size is not set yet
	PinsReleased int   `json:"pins_released"` // pins that the change released
}

// printChunkSize prints the chunk size, and the effect of a change on the existing pins.
func printChunkSize(w io.Writer, result chunkSizeResponse) {
	if result.ChunkSize == 0 {
		row(w, "not set yet; the first engine to start sets the chunk size")
	} else {
		row(w, result.ChunkSize)
	}
	if result.PinsReleased > 0 {
		rowf(w, "released all pins and leases (%d), because they named chunks of the old size; pin the prompts again",
			result.PinsReleased)
	}
}
