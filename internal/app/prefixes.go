package app

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"path/filepath"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
)

const (
	// prefixStoreFile is the name of the prefix store in the data directory.
	prefixStoreFile = "prefixes.dat"
	// prefixesPath is the route of the peer port at which a replica serves token IDs.
	prefixesPath = "/prefixes/"
)

// addPrefixStore adds the store for the token IDs and parents of chunks. It comes before every part that reads them.
func (p *process) addPrefixStore() error {
	c, log := p.Coordinator, p.log.Named("prefix-store")
	hasher, err := tokens.New(cmp.Or(c.HashAlgorithm, tokens.Blake3), tokens.DefaultChunkSize)
	if err != nil {
		return Error{fmt.Errorf("hash-algorithm: %w", err)}
	}
	options := directory.PrefixStoreOptions{Budget: c.TokenDisk, Memory: c.TokenMemory, Hash: hasher.Next}
	options.Discard = c.TokenMemory <= 0
	if p.DataDir != "" {
		options.Path, options.Durable = filepath.Join(p.DataDir, prefixStoreFile), true
	}
	p.directory.OpenPrefixStore(options)
	store := p.directory.Prefixes()
	p.closers = append(p.closers, func() {
		if err := store.Close(); err != nil {
			log.Warn("cannot close the on-disk store of token IDs (prefix store) during shutdown", "error", err)
		}
	})
	return nil
}

// ServePrefixes runs the background work of the prefix store until ctx ends: garbage collection, the search for
// parents, and fetches from other replicas.
func (c *CoordinatorPlane) ServePrefixes(ctx context.Context) error {
	return c.opts.Directory.Prefixes().Serve(ctx, directory.PrefixServeOptions{
		Source: c.opts.Directory, Peers: c.prefixPeers, Logger: c.opts.Logger.Named("prefix-store"),
	})
}

// prefixPeers returns one function for each other replica, which requests token IDs from that replica.
func (c *CoordinatorPlane) prefixPeers() (peers []func(context.Context, []byte) ([]byte, error)) {
	for _, id := range c.opts.Node.OtherMembers() {
		peers = append(peers, func(ctx context.Context, request []byte) ([]byte, error) {
			return c.opts.Node.AskMember(ctx, id, prefixesPath, request)
		})
	}
	return peers
}

func (c *CoordinatorPlane) handlePrefixRequest(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, directory.MaxPrefixRequestBytes))
	if err == nil {
		body, err = c.opts.Directory.Prefixes().ServePeer(body)
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	_, _ = w.Write(body) // A peer that does not get the response asks again.
}
