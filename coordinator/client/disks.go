package client

import (
	"context"
	"encoding/json"
	"net"
	"path"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
)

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

// location returns the value of a location field in a form that does not depend on its spelling, or "".
func (a *adapterStatus) location(field string) string {
	switch {
	case field == l2type.BasePath && a.BasePath != "":
		return path.Clean(a.BasePath)
	case field == l2type.Endpoint:
		endpoint := a.Endpoint
		if _, rest, hasScheme := strings.Cut(endpoint, "://"); hasScheme {
			endpoint = rest
		}
		return strings.TrimRight(endpoint[strings.LastIndexByte(endpoint, '@')+1:], "/")
	case field == l2type.StartupNodes:
		return a.nodesAndPrefix()
	}
	return ""
}

func (a *adapterStatus) nodesAndPrefix() string {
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
		t, _ := l2type.OfStatus(adapter.Type)
		if location := adapter.location(t.LocationField); location != "" {
			paths[t.Name] = append(paths[t.Name], location)
		}
	}
	return paths, nil
}
