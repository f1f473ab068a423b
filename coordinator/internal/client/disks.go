package client

import (
	"context"
	"encoding/json"
	"net"
	"path"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// backendsByClass maps the names in GET /status of the adapters that report a location to their backends.
var backendsByClass = map[string]string{
	"FSL2Adapter": "fs", "FSNativeL2Adapter": "fs_native", "S3L2Adapter": "s3", "valkey": "valkey",
}

// adapterStatus is the part of an L2 adapter's status that says where it stores its data.
type adapterStatus struct {
	Type     string `json:"type"`
	BasePath string `json:"base_path"`
	// PeerURL is the address for lookups, if the adapter reads from a P2P peer.
	PeerURL string `json:"peer_mq_server_url"`

	Endpoint string `json:"endpoint"`
	Nodes    []struct {
		Host string      `json:"host"`
		Port json.Number `json:"port"`
	} `json:"startup_nodes"`
	KeyPrefix string `json:"key_prefix"`
}

// location returns the adapter's directory or address in a form that does not depend on its spelling, or "".
func (a *adapterStatus) location() string {
	switch {
	case a.BasePath != "":
		return path.Clean(a.BasePath)
	case a.Endpoint != "":
		endpoint := a.Endpoint
		if _, rest, hasScheme := strings.Cut(endpoint, "://"); hasScheme {
			endpoint = rest
		}
		return strings.TrimRight(endpoint[strings.LastIndexByte(endpoint, '@')+1:], "/")
	}
	var nodes []string
	for _, node := range a.Nodes {
		nodes = append(nodes, net.JoinHostPort(node.Host, node.Port.String()))
	}
	slices.Sort(nodes)
	return strings.TrimSuffix(strings.Join(nodes, ",")+"/"+a.KeyPrefix, "/")
}

// DiskPaths returns the directories of a server's file system adapters, and the addresses of its S3 and Valkey
// adapters, by backend.
func (c *Client) DiskPaths(ctx context.Context, server directory.Server) (map[string][]string, error) {
	status, err := c.validStatus(ctx, server)
	if err != nil {
		return nil, err
	}
	paths := map[string][]string{}
	for _, adapter := range status.adapters {
		if backend := backendsByClass[adapter.Type]; backend != "" && adapter.location() != "" {
			paths[backend] = append(paths[backend], adapter.location())
		}
	}
	return paths, nil
}
