package replica

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
)

// This file collects what only one replica knows, such as its lookup rate, from the other replicas.

const (
	historyReportPath  = peerPrefix + "/reports/history"
	problemsReportPath = peerPrefix + "/reports/problems"

	// reportTimeout limits how long a replica that hangs can delay a response.
	reportTimeout         = time.Second
	maxReportRequestBytes = 1 << 10
)

// memberAsker sends requests to other replicas; *cluster.Node implements it.
type memberAsker interface {
	AskMember(ctx context.Context, id, path string, body []byte) ([]byte, error)
}

// peerReport is the response of one other replica.
type peerReport[T any] struct {
	from cluster.NodeStatus
	body T
}

// collectReports sends a request to all other replicas at once, and returns their responses in the order of nodes. It
// omits the replicas that are unreachable, respond too late or run a release without that report.
func collectReports[T any](ctx context.Context, node Node, nodes []cluster.NodeStatus, path string,
	request any) []*peerReport[T] {
	asker, ok := node.(memberAsker)
	body, err := json.Marshal(request)
	if !ok || err != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	reports := make([]*peerReport[T], len(nodes))
	var requests sync.WaitGroup
	for i, n := range nodes {
		if n.NodeID == node.NodeID() || n.Reachable != nil && !*n.Reachable {
			continue
		}
		requests.Go(func() {
			report := &peerReport[T]{from: n}
			response, err := asker.AskMember(ctx, n.NodeID, path, body)
			if err == nil && json.Unmarshal(response, &report.body) == nil {
				reports[i] = report
			}
		})
	}
	requests.Wait()
	return slices.DeleteFunc(reports, func(r *peerReport[T]) bool { return r == nil })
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
