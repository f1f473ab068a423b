package replica

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
)

// This file collects what only one replica knows, such as its lookup rate, from the other replicas.

const (
	historyReportPath  = peerPrefix + "/reports/history"
	problemsReportPath = peerPrefix + "/reports/problems"

	// reportTimeout limits how long a replica that hangs can delay a response.
	reportTimeout         = time.Second
	maxReportRequestBytes = 1 << 10
)

// peerReport is the response of one other replica.
type peerReport[T any] struct {
	from cluster.NodeStatus
	body T
}

// collectReports sends a request to all other replicas at once, and returns their responses in the order of nodes. It
// omits the replicas that are unreachable, respond too late or run a release without that report.
func collectReports[T any](ctx context.Context, node Node, nodes []cluster.NodeStatus, path string,
	request any) []*peerReport[T] {
	body, err := json.Marshal(request)
	if err != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	nodes = slices.DeleteFunc(slices.Clone(nodes), func(n cluster.NodeStatus) bool {
		return n.NodeID == node.NodeID() || isUnreachable(n)
	})
	ids := make([]string, len(nodes))
	for i, n := range nodes {
		ids[i] = n.NodeID
	}
	var reports []*peerReport[T]
	for i, reply := range leaderrpc.CallAllJSON[T](ctx, node, ids, path, body) {
		if reply.Err == nil {
			reports = append(reports, &peerReport[T]{from: nodes[i], body: reply.Value})
		}
	}
	return reports
}

// reportHandler returns the peer port's handler for the requests of collectReports.
func reportHandler[Request, Response any](report func(context.Context, Request) Response) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var request Request
		if err := json.NewDecoder(io.LimitReader(r.Body, maxReportRequestBytes)).Decode(&request); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		_ = json.NewEncoder(w).Encode(report(r.Context(), request)) // After an error, the report is left out.
	}
}

// isUnreachable reports whether a replica is known not to respond.
func isUnreachable(n cluster.NodeStatus) bool { return n.Reachable != nil && !*n.Reachable }
