package coordinator

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"path/filepath"

	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/lmcache"
)

const (
	// prefixStoreFile is the name of the prefix store in the data directory.
	prefixStoreFile = "prefixes.dat"
	// prefixesPath is the route of the peer port at which a replica serves token IDs.
	prefixesPath = "/prefixes/"
)

// openPrefixStore opens the store for the token IDs and parents of chunks.
func (p *Plane) openPrefixStore() error {
	c := p.opts
	hasher, err := tokens.New(cmp.Or(c.HashAlgorithm, tokens.Blake3), lmcache.DefaultChunkSize)
	if err != nil {
		return fmt.Errorf("hash-algorithm: %w", err)
	}
	options := prefixstore.Options{Budget: c.TokenDisk, Memory: c.TokenMemory, Hash: hasher.Next}
	options.Discard = c.TokenMemory <= 0
	if c.DataDir != "" {
		options.Path = filepath.Join(c.DataDir, prefixStoreFile)
		options.Durable = true
	}
	c.Directory.OpenPrefixStore(options)
	return nil
}

func (p *Plane) closePrefixStore() {
	if err := p.opts.Directory.Prefixes().Close(); err != nil {
		p.opts.Logger.Named("prefix-store").Warn(
			"cannot close the on-disk store of token IDs (prefix store) during shutdown", "error", err)
	}
}

// servePrefixes runs the background work of the prefix store until ctx ends: garbage collection, the search for
// parents, and fetches from other replicas.
func (p *Plane) servePrefixes(ctx context.Context) error {
	return p.opts.Directory.Prefixes().Serve(ctx, prefixstore.ServeOptions{
		Source: p.opts.Directory, Peers: p.prefixPeers, Logger: p.opts.Logger.Named("prefix-store"),
	})
}

// prefixPeers returns one function for each other replica, which requests token IDs from that replica.
func (p *Plane) prefixPeers() (peers []func(context.Context, []byte) ([]byte, error)) {
	for _, id := range p.opts.Node.OtherMembers() {
		peers = append(peers, func(ctx context.Context, request []byte) ([]byte, error) {
			return p.opts.Node.CallMember(ctx, id, prefixesPath, request)
		})
	}
	return peers
}

func (p *Plane) handlePrefixRequest(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, prefixstore.MaxRequestBytes))
	if err == nil {
		body, err = p.opts.Directory.Prefixes().ServePeer(body)
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	_, _ = w.Write(body) // A peer that does not get the response asks again.
}
