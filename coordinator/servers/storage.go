package servers

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
)

// This file gives every replica the leader's report on eviction.

const (
	storageReportPath = "/storage/report"
	storagePolicyPath = "/storage/policy"
	// stallsOnly is the request for a report that lists only the pools with a problem.
	stallsOnly = "stalls"
)

// storageState holds the results of the leader's tasks. Both are nil on a follower.
type storageState struct {
	pools   atomic.Pointer[[]l2policy.PoolReport]
	dissent atomic.Pointer[map[string]string]
}

// LocalStorageReport returns this replica's policy and, if it is the leader, the state of eviction.
func (c *Commander) LocalStorageReport() l2policy.Report {
	report := l2policy.Report{Policy: c.opts.Eviction.policy(), Leader: c.opts.Leader.NodeID()}
	if pools := c.storage.pools.Load(); pools != nil {
		report.Pools = *pools
	}
	if dissent := c.storage.dissent.Load(); dissent != nil {
		report.Dissent = *dissent
	}
	return report
}

// StorageReport returns the leader's LocalStorageReport. Unless allPools is true, it may omit the pools without a
// problem. It fails if there is no leader.
func (c *Commander) StorageReport(ctx context.Context, allPools bool) (report l2policy.Report, err error) {
	if c.opts.Leader.IsLeader() {
		return c.LocalStorageReport(), nil
	}
	request := []byte(stallsOnly)
	if allPools {
		request = nil
	}
	response, err := leaderrpc.Call(ctx, c.opts.Leader, storageReportPath, request, c.encodeStorageReport)
	if err == nil {
		err = json.Unmarshal(response, &report)
	}
	return report, err
}

func (c *Commander) encodeStorageReport(request []byte) ([]byte, error) {
	report := c.LocalStorageReport()
	if string(request) == stallsOnly {
		report.Pools = slices.DeleteFunc(slices.Clone(report.Pools), func(pool l2policy.PoolReport) bool {
			return pool.LimitStall == nil && pool.ExpiryStall == nil && pool.UnservedBytes == 0
		})
	}
	return json.Marshal(report)
}

// StorageHandler returns the handler for the paths below /storage/ on the peer port. Options.Leader must be set.
func (c *Commander) StorageHandler() http.Handler {
	mux := http.NewServeMux()
	mux.Handle(storageReportPath,
		leaderrpc.Handler(c.opts.Leader.IsLeader, int64(len(stallsOnly)), c.encodeStorageReport))
	mux.HandleFunc(storagePolicyPath, func(w http.ResponseWriter, _ *http.Request) {
		_, _ = w.Write([]byte(c.opts.Eviction.policy().String())) // After an error, the leader asks again.
	})
	return mux
}
