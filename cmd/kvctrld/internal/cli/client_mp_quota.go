package cli

import (
	"cmp"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/bytesize"
)

// This file has the quota command.

// The quota command accepts two reserved names in place of a tenant's cache salt.
const (
	unsaltedTenant = "_default" // the tenant whose requests have no cache salt
	otherTenants   = "_others"  // every tenant that has no quota of its own
)

// newQuota returns the quota command, which lists or sets the L2 storage quotas of tenants.
func newQuota() *clientCommand {
	c := newClientCommand("quota [TENANT [SIZE | none]]",
		"show or set a tenant's L2 storage quota on MP servers", func(c *clientCommand, args []string) error {
			switch len(args) {
			case 0:
				return c.listQuotas("")
			case 1:
				return c.listQuotas(args[0])
			default:
				return c.setQuota(args[0], args[1])
			}
		})
	c.Long = "Without arguments, lists each tenant's L2 usage and quota. With TENANT, shows that tenant. With a size " +
		"such as 500GiB or 2TB, sets its quota; none removes the quota. A number without a unit means GiB.\n\n" +
		"A tenant is identified by its cache_salt. The name _default stands for requests without a salt, and _others " +
		"sets the default quota for tenants that have none.\n\n" +
		"When a tenant exceeds its quota, its least recently used chunks are evicted."
	return c.withYesFlag()
}

// quotaTable is the L2 usage and the quota of every tenant.
type quotaTable struct {
	tenants         []api.TenantQuota
	defaultLimitGiB *float64 // quota of each tenant that has none of its own; nil means unlimited
}

// fetchQuotas requests the tenants' quotas and the default quota. It also returns the body of GET /quota, for --json.
func (c *clientCommand) fetchQuotas() (quotas quotaTable, response []byte, err error) {
	response, err = c.get(replica.Servers, "/quota")
	list, err := decodeResponse[struct {
		Tenants []api.TenantQuota `json:"by_cache_salt"`
	}](response, err)
	if err != nil {
		return quotaTable{}, nil, err
	}
	config, err := decodeResponse[struct {
		DefaultLimitGiB *float64 `json:"default_limit_gb"`
	}](c.get(replica.Servers, "/quota/config"))
	return quotaTable{tenants: list.Tenants, defaultLimitGiB: config.DefaultLimitGiB}, response, err
}

// tenantName returns the name of a tenant on the command line: its cache salt, or "_default" if the salt is empty.
func tenantName(tenant api.TenantQuota) string { return cmp.Or(tenant.Salt, unsaltedTenant) }

// excessGiB returns how much data would be evicted if the named tenant's quota became limitGiB. A nil limit removes the
// tenant's quota, so that the default quota applies. For otherTenants, the result is the sum over all those tenants.
func (q quotaTable) excessGiB(name string, limitGiB *float64) float64 {
	if limitGiB == nil && name != otherTenants {
		limitGiB = q.defaultLimitGiB
	}
	if limitGiB == nil {
		return 0
	}
	excess := 0.0
	for _, tenant := range q.tenants {
		isAmongOthers := name == otherTenants && !tenant.Exists // Exists means that the tenant has its own quota.
		if name == tenantName(tenant) || isAmongOthers {
			excess += max(float64(tenant.Usage)-*limitGiB, 0)
		}
	}
	return excess
}

// parseQuota parses a size with a unit, or a plain number of GiB, and returns it in GiB.
func parseQuota(text string) (gib float64, ok bool) {
	if gib, ok := values.ParseNumber(text); ok {
		return gib, true
	}
	_, lacksUnit := values.ParseInteger(text)
	bytes, ok := values.ParseByteSize(text)
	return float64(bytes) / bytesPerGiB, ok && !lacksUnit
}

// setQuota sets a tenant's quota to limitArg, which is a size or "none". It asks for confirmation if the new quota
// would evict data.
func (c *clientCommand) setQuota(tenant, limitArg string) error {
	gib, isNumber := parseQuota(limitArg)
	isNone := strings.EqualFold(limitArg, "none")
	isOutOfRange := gib < 0 || math.IsInf(gib, 1)
	if !(isNumber || isNone) || isOutOfRange {
		return usageErrorf("invalid quota %q: want a number of GiB, a size such as 2TiB, or none", limitArg)
	}
	var limitGiB *float64 // nil removes the quota
	message := tenant + " has no quota"
	if isNumber {
		limitGiB = &gib
		rounded, _ := strconv.ParseFloat(fmt.Sprintf("%.6g", gib), 64) // Print six digits, but no exponent.
		message = fmt.Sprintf("the quota of %s is %s GiB", tenant, strconv.FormatFloat(rounded, 'f', -1, 64))
	}

	current, _, err := c.fetchQuotas()
	if err != nil {
		return err
	}
	if excess := current.excessGiB(tenant, limitGiB); excess > 0 {
		size := bytesize.Format(int64(excess * bytesPerGiB))
		if err := c.confirm("the new quota will evict %s stored by %s", size, tenant); err != nil {
			return err
		}
	}

	var response []byte
	tenantPath := "/quota/" + url.PathEscape(tenant)
	switch {
	case tenant == otherTenants:
		body := map[string]any{"default_limit_gb": limitGiB}
		response, err = c.mutate(replica.Servers, http.MethodPut, "/quota/config", body)
	case limitGiB == nil:
		response, err = c.mutate(replica.Servers, http.MethodDelete, tenantPath, nil)
	default:
		response, err = c.mutate(replica.Servers, http.MethodPut, tenantPath, map[string]any{"limit_gb": gib})
	}
	return printResponse(c, response, err, func(w io.Writer, _ any) { row(w, message) })
}

// listQuotas prints the L2 usage and the quota of the named tenant, or of all tenants if name is empty.
func (c *clientCommand) listQuotas(name string) error {
	quotas, response, err := c.fetchQuotas()
	if c.jsonOutput {
		response = withField(response, "default_limit_gb", quotas.defaultLimitGiB)
	}
	return printResponse(c, response, err, func(w io.Writer, _ any) {
		row(w, "TENANT", "IN L2 (GIB)", "QUOTA (GIB)")
		for _, tenant := range quotas.tenants {
			if name != "" && name != tenantName(tenant) {
				continue
			}
			limit := "-"
			if tenant.Exists {
				limit = replica.GiB(float64(tenant.Limit))
			}
			row(w, tenantName(tenant), replica.GiB(float64(tenant.Usage)), limit)
		}
		if name == "" || name == otherTenants {
			limit := "none"
			if quotas.defaultLimitGiB != nil {
				limit = replica.GiB(*quotas.defaultLimitGiB)
			}
			row(w, otherTenants, "", limit)
		}
	})
}
