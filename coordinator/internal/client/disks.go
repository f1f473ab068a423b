package client

import (
	"context"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// backendsByClass maps the names that file system adapters have in GET /status to their backends.
var backendsByClass = map[string]string{"FSL2Adapter": "fs", "FSNativeL2Adapter": "fs_native"}

// adapterStatus is the part of an L2 adapter's status that says where it stores its data.
type adapterStatus struct {
	Type     string `json:"type"`
	BasePath string `json:"base_path"`
	// PeerURL is the address for lookups, if the adapter reads from a P2P peer.
	PeerURL string `json:"peer_mq_server_url"`
}

// DiskPaths returns the directories of a server's file system adapters, by backend.
func (c *Client) DiskPaths(ctx context.Context, server directory.Server) (map[string][]string, error) {
	status, err := c.validStatus(ctx, server)
	if err != nil {
		return nil, err
	}
	paths := map[string][]string{}
	for _, adapter := range status.adapters {
		if backend := backendsByClass[adapter.Type]; backend != "" && adapter.BasePath != "" {
			paths[backend] = append(paths[backend], adapter.BasePath)
		}
	}
	return paths, nil
}
