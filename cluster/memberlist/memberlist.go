// Package memberlist defines the response from which agents learn the cluster's replicas.
package memberlist

// Path is the endpoint's path on both REST ports.
const Path = "/admin/members"

// View is the cluster as one replica sees it.
type View struct {
	ClusterID string `json:"cluster_id"`
	NodeID    string `json:"node_id"`
	// LocalAddr is the address at which the request arrived. A client that has dialed another one is behind a proxy.
	LocalAddr string `json:"local_addr"`
	// CoordinatorPort is the replica's port for MP servers, or 0.
	CoordinatorPort int      `json:"coordinator_port"`
	Members         []Member `json:"members"`
}

// Member is a replica with its advertised URL.
type Member struct {
	NodeID string `json:"node_id"`
	URL    string `json:"url"`
}
