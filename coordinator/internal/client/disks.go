package client

import (
	"context"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// backendsByClass maps the names that file system adapters have in GET /status to their backends.
var backendsByClass = map[string]string{"FSL2Adapter": "fs", "FSNativeL2Adapter": "fs_native"}

// DiskPaths returns the directories of a server's file system adapters, by backend.
func (c *Client) DiskPaths(ctx context.Context, server directory.Server) (map[string][]string, error) {
	var body struct {
		StorageManager struct {
			Adapters []struct {
				Type     string `json:"type"`
				BasePath string `json:"base_path"`
			} `json:"l2_adapters"`
		} `json:"storage_manager"`
	}
	sample := c.sampleStatus(ctx, server)
	if sample.Err != nil {
		return nil, sample.Err
	}
	if err := sample.Value.decode(&body); err != nil {
		return nil, err
	}
	paths := map[string][]string{}
	for _, adapter := range body.StorageManager.Adapters {
		if backend := backendsByClass[adapter.Type]; backend != "" && adapter.BasePath != "" {
			paths[backend] = append(paths[backend], adapter.BasePath)
		}
	}
	return paths, nil
}
