package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/bytesize"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// newStorage returns the storage command, which lists the L2 pools.
func newStorage() *clientCommand {
	c := newClientCommand("storage", "list the L2 pools of MP servers with their usage, limits and evictions",
		func(c *clientCommand, _ []string) error {
			response, err := c.get(replica.Servers, "/storage")
			return printResponse(c, response, err, printPools)
		})
	c.Long = "Lists each pool of L2 storage: one server's disk, or a store that several servers share.\n\n" +
		"USED is the size of the indexed chunks. LIMIT comes from the replicas' --l2-limit, and CAPACITY is what the " +
		"MP server declares. EVICTED is what the current leader has deleted since it was elected."
	c.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		if unknown, ok := errors.AsType[*pflag.NotExistError](err); ok &&
			strings.Contains(unknown.GetSpecifiedName(), "limit") {
			return fmt.Errorf("%w: a limit is a setting of the replicas. Set KVCTRL_L2_LIMIT (--l2-limit, or l2.limit "+
				"in the Helm chart) on each of them, and restart them one at a time", err)
		}
		return flagError(cmd, err)
	})
	return c
}

// poolList is the response of GET /storage.
type poolList struct {
	MaxIdleSeconds int64 `json:"max_idle_seconds"`
	Pools          []struct {
		Name      string              `json:"name"`
		Servers   int                 `json:"servers"`
		Shared    bool                `json:"shared"`
		Instances []string            `json:"instance_ids"`
		Locations []string            `json:"locations"`
		Complete  bool                `json:"complete"`
		Used      int64               `json:"used_bytes"`
		Keys      int64               `json:"keys"`
		Limit     int64               `json:"limit_bytes"`
		Capacity  int64               `json:"capacity_bytes"`
		Evicted   *l2policy.Evictions `json:"evicted"`
		Problems  []problem.Reason    `json:"problems"`
	} `json:"pools"`
}

func printPools(w io.Writer, list poolList) {
	if len(list.Pools) == 0 {
		row(w, "no MP server has reported L2 storage")
		return
	}
	optional := func(bytes int64) string {
		if bytes == 0 {
			return "-"
		}
		return bytesize.Format(bytes)
	}
	row(w, "POOL", "SERVERS", "KEYS", "USED", "LIMIT", "CAPACITY", "EVICTED")
	for _, pool := range list.Pools {
		row(w, pool.Name, pool.Servers, pool.Keys, bytesize.Format(pool.Used), optional(pool.Limit),
			optional(pool.Capacity), formatEvictions(pool.Evicted))
	}
	for _, pool := range list.Pools {
		if pool.Shared && len(pool.Instances) > 0 {
			rowf(w, "%s is %s, used by %s", pool.Name, cmp.Or(strings.Join(pool.Locations, " or "), "a store"),
				replica.List(pool.Instances))
		}
	}
	var incomplete []string
	for _, pool := range list.Pools {
		if pool.Limit > 0 && !pool.Complete {
			incomplete = append(incomplete, pool.Name)
		}
	}
	if len(incomplete) > 0 {
		rowf(w, "incomplete index, so the limit covers only reported files: %s", replica.List(incomplete))
	}
	if list.MaxIdleSeconds > 0 {
		maxIdle := time.Duration(list.MaxIdleSeconds) * time.Second
		rowf(w, "chunks expire after %s without use", l2policy.FormatIdle(maxIdle))
	}
	for _, pool := range list.Pools {
		for _, problem := range pool.Problems {
			rowf(w, "%s: %s", pool.Name, problem.Detail)
			rowf(w, "  %s", problem.Advice)
		}
	}
}

// formatEvictions formats the evicted bytes by reason, such as "12 GiB (limit), 1.5 GiB (idle)".
func formatEvictions(evicted *l2policy.Evictions) string {
	if evicted == nil {
		return "unknown"
	}
	var parts []string
	add := func(amount l2policy.Amount, reason string) {
		if amount.Keys > 0 {
			parts = append(parts, bytesize.Format(amount.Bytes)+" ("+reason+")")
		}
	}
	add(evicted.Limit, "limit")
	add(evicted.Idle, "idle")
	add(evicted.Quota, "quota")
	return cmp.Or(strings.Join(parts, ", "), "-")
}
