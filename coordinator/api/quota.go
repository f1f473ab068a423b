package api

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"net/http"
	"slices"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// tiers are the values that LMCache accepts for the tier parameter and the tier field.
var tiers = []string{"l1", "l2", "all"}

var (
	fieldTier = rest.Field{Name: "tier", Kind: rest.KindString, Words: tiers, Doc: "Quotas apply to l2 only.",
		Shape: map[string]any{"enum": []string{"l2"}}}

	bodyQuota = rest.Schema{{Name: "limit_gb", Kind: rest.KindFloat, Required: true, Most: maxQuotaGiB,
		Doc: "The tenant's L2 quota, in GiB. A quota of 0 evicts all of its unpinned chunks."}, fieldTier}
	bodyDefaultQuota = rest.Schema{{Name: "default_limit_gb", Kind: rest.KindFloat, Nullable: true, Most: maxQuotaGiB,
		Doc: "The L2 quota of each tenant without its own quota, in GiB. null means no limit."},
		{Name: "limit_gb", Kind: rest.KindFloat, Nullable: true, Most: maxQuotaGiB}, fieldTier}
)

const pathDefaultQuota = "/quota/config"

// quotas returns the features of LMCache's FleetEvictionController: tenant quotas, pins and deletes. Writes go through
// the log, and reads are served from this replica's state.
func (s *Server) quotas() part {
	p := part{metrics: []family{counters("kvctrl_coordinator_evicted_keys_total", "result",
		"Number of L2 keys that MP servers were asked to evict to enforce a quota, by result: the server confirmed "+
			"the eviction, or the request failed.",
		func(s *sample) map[string]int64 { return s.evicted })}}
	if s.opts.NoEviction {
		return p
	}
	const pathQuota = "/quota/{cache_salt:(?s:.+)}" // matches slashes, so that they get a clear error instead of 404
	writeErrors := []int{400, 422, 503, 504}
	p.routes = []replica.Route{
		{Method: "PUT", Path: pathDefaultQuota, Fields: s.setDefaultQuota, Body: bodyDefaultQuota,
			Answer: "DefaultQuota", Errors: writeErrors,
			Summary: "Set the default quota, which applies to tenants without their own quota"},
		s.read(pathDefaultQuota, s.defaultQuota, "DefaultQuota", "Get the default quota", "tier:quota"),
		{Method: "PUT", Path: pathQuota, Fields: s.setQuota, Body: bodyQuota, Answer: "QuotaChange",
			Errors: writeErrors, Summary: "Set a tenant's quota; _default is the tenant without a salt"},
		{Method: "DELETE", Path: pathQuota, Handle: s.deleteQuota, Answer: "QuotaChange",
			Params: []string{"tier:quota"}, Errors: writeErrors, Summary: "Remove a tenant's quota"},
		s.read(pathQuota, s.quota, "Quota", "Get a tenant's quota and usage", "tier:usage"),
		s.read("/quota", s.quota, "Quotas", "List the tenants that have a quota or cached chunks", "tier:usage"),
	}
	for i := range p.routes {
		p.routes[i].Errors = slices.Compact(append([]int{400}, p.routes[i].Errors...))
	}
	p.routes = append(p.routes, s.withCatchUp(s.pinRoutes())...)
	return p
}

const (
	gib         = 1 << 30
	maxQuotaGiB = math.MaxInt64 / gib
)

func inGiB(bytes int64) rest.Float { return rest.Float(float64(bytes) / gib) }

// checkQuotaTier returns LMCache's error for a tier that has no quotas. The empty tier stands for l2.
func checkQuotaTier(tier string) error {
	if tier != "l2" && tier != "" {
		return badRequest("quotas apply to tier 'l2' only, not '" + tier + "'")
	}
	return nil
}

// checkQuotaTierParam is checkQuotaTier for the tier query parameter.
func checkQuotaTierParam(r *http.Request) error {
	tier, err := tierOf(r)
	if err != nil {
		return err
	}
	return checkQuotaTier(tier)
}

// tierOf returns the tier query parameter. The default is l2.
func tierOf(r *http.Request) (string, error) {
	q := rest.QueryOf(r)
	return q.Word("tier", tiers, "l2"), q.Err()
}

// saltInPath returns the cache salt in the request's path. For the path of the default quota, the salt is "config".
// Invalid UTF-8 is replaced, as in LMCache.
func saltInPath(r *http.Request) string {
	switch salt, hasVariable := mux.Vars(r)["cache_salt"]; {
	case !hasVariable:
		return "config"
	case salt == "_default":
		return ""
	default:
		return string([]rune(salt))
	}
}

// quotaChange is the response to setting or removing a tenant's quota.
type quotaChange struct {
	Salt   string     `json:"cache_salt"`
	Limit  rest.Float `json:"limit_gb"`
	Status string     `json:"status"`
}

func (s *Server) setQuota(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	salt := saltInPath(r)
	if err := checkQuotaTier(vs["tier"].Str); err != nil {
		return err
	}
	if err := wire.CheckSalt(salt); err != nil {
		return badRequest(err.Error())
	}
	_, err := proposeOperatorWrite(s, w, r, fmt.Sprintf("the quota of %q", salt), adviceRetry,
		coordinator.EncodeQuota(salt, int64(vs["limit_gb"].Float*gib)), coordinator.DecodeQuota)
	if errors.Is(err, coordinator.ErrFull) {
		return rest.Problemf(rest.CodeBusy, "cannot add a quota for %q: the limit is %d quotas, with %d MiB of "+
			"salts in total; remove unused quotas, or use the default quota", salt, directory.MaxQuotas,
			directory.MaxQuotaBytes>>20)
	}
	if err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, quotaChange{Salt: salt, Limit: rest.Float(vs["limit_gb"].Float), Status: "ok"})
}

func (s *Server) deleteQuota(w http.ResponseWriter, r *http.Request) error {
	if err := checkQuotaTierParam(r); err != nil {
		return err
	}
	salt, status := saltInPath(r), "not_found"
	if wire.CheckSalt(salt) == nil { // an invalid salt cannot have a quota
		existed, err := proposeOperatorWrite(s, w, r, fmt.Sprintf("the removal of the quota of %q", salt), adviceRetry,
			coordinator.EncodeQuota(salt, directory.None), coordinator.DecodeQuota)
		if err != nil {
			return err
		}
		if existed {
			status = "removed"
		}
	}
	return s.WriteJSON(w, http.StatusOK, quotaChange{Salt: salt, Status: status})
}

// defaultLimit is the response that contains the default quota.
type defaultLimit struct {
	Limit *rest.Float `json:"default_limit_gb"`
}

// setDefaultQuota sets or removes the default quota. A tenant named "config" has the same path, so a body with only
// limit_gb sets that tenant's quota.
func (s *Server) setDefaultQuota(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	limit := vs["default_limit_gb"]
	switch {
	case vs == nil:
		return rest.NoBody
	case vs["limit_gb"].Present && !limit.Present && !limit.Null:
		return s.setQuota(w, r, vs)
	case vs["limit_gb"].Null && !limit.Present && !limit.Null: // must not remove the default quota by accident
		return rest.Faults{{Type: "float_type", Loc: []any{"body", "limit_gb"}, Msg: "Input should be a valid number",
			Input: []byte("null")}}
	}
	if err := checkQuotaTier(vs["tier"].Str); err != nil {
		return err
	}
	size, response := int64(directory.None), defaultLimit{}
	if limit.Present {
		size = int64(limit.Float * gib)
		response.Limit = new(rest.Float(limit.Float))
	}
	_, err := proposeOperatorWrite(s, w, r, "the default quota", adviceRetry,
		coordinator.EncodeDefaultQuota(size), noResult)
	if err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, response)
}

func (s *Server) defaultQuota(w http.ResponseWriter, r *http.Request) error {
	if err := checkQuotaTierParam(r); err != nil {
		return err
	}
	var response defaultLimit
	if size, ok := s.opts.Directory.DefaultQuota(); ok {
		response.Limit = new(inGiB(size))
	}
	return s.WriteJSON(w, http.StatusOK, response)
}

// TenantQuota is a tenant's quota and usage in one tier.
type TenantQuota struct {
	Salt   string     `json:"cache_salt"`
	Limit  rest.Float `json:"quota_limit_gb"`
	Exists bool       `json:"quota_exists"`
	Usage  rest.Float `json:"usage_gb"`
	Leased rest.Float `json:"leased_gb,omitempty"`
}

// tenants returns, by salt, the tenants that have a quota or cached chunks in a tier, and their total usage in bytes.
func (s *Server) tenants(tier string) (all map[string]TenantQuota, total int64) {
	used := map[string]int64{}
	for _, u := range s.opts.Directory.Chunks().Usage() {
		if u.Tier.String() == tier {
			used[u.Salt] += u.Bytes
			total += u.Bytes
		}
	}
	all = make(map[string]TenantQuota, len(used))
	for salt, n := range used {
		all[salt] = TenantQuota{Salt: salt, Usage: inGiB(n)}
	}
	if tier == chunks.L2.String() {
		for _, q := range s.opts.Directory.Quotas() {
			all[q.Salt] = TenantQuota{Salt: q.Salt, Limit: inGiB(q.Bytes), Exists: true, Usage: all[q.Salt].Usage}
		}
		for salt, n := range s.opts.Directory.Leases() {
			tenant := all[salt]
			tenant.Salt = salt
			tenant.Leased = inGiB(n)
			all[salt] = tenant
		}
	}
	return all, total
}

// quota returns the quota and usage of the tenant in the path, or of all tenants if the path has none.
func (s *Server) quota(w http.ResponseWriter, r *http.Request) error {
	tier, err := tierOf(r)
	if err == nil && tier == "all" { // a key that is in both tiers would count twice
		err = badRequest("tier 'all' has no usage accounting; only 'l1', 'l2'")
	}
	if err != nil {
		return err
	}
	all, total := s.tenants(tier)
	if len(mux.Vars(r)) > 0 {
		tenant := all[saltInPath(r)]
		tenant.Salt = saltInPath(r)
		return s.WriteJSON(w, http.StatusOK, tenant)
	}
	rows := make([]TenantQuota, 0, len(all))
	for _, salt := range slices.Sorted(maps.Keys(all)) {
		rows = append(rows, all[salt])
	}
	return s.WriteJSON(w, http.StatusOK, struct {
		Total rest.Float    `json:"total_gb"`
		Rows  []TenantQuota `json:"by_cache_salt"`
	}{inGiB(total), rows})
}
