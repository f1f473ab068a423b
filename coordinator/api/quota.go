package api

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"net/http"
	"slices"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// tierNames are the values that LMCache accepts for the tier query parameter and the tier body field.
var tierNames = []string{"l1", "l2", "all"}

// fieldQuotaTier is the tier field of a quota. The parser accepts every tier, so that checkQuotaTier can respond with
// LMCache's error.
var fieldQuotaTier = rest.Field{Name: "tier", Kind: rest.KindString, Words: tierNames, Doc: "Quotas apply to l2 only.",
	Shape: map[string]any{"enum": []string{"l2"}}}

// bodyQuota is the body of PUT /quota/{cache_salt}.
var bodyQuota = rest.Schema{
	{Name: "limit_gb", Kind: rest.KindFloat, Required: true, Max: maxQuotaGiB,
		Doc: "The tenant's L2 quota, in GiB. A quota of 0 evicts all of its unpinned chunks."},
	fieldQuotaTier,
}

// bodyDefaultQuota is the body of PUT /quota/config. It also accepts limit_gb, for the tenant named "config".
var bodyDefaultQuota = rest.Schema{
	{Name: "default_limit_gb", Kind: rest.KindFloat, Nullable: true, Max: maxQuotaGiB,
		Doc: "The L2 quota of each tenant without its own quota, in GiB. null means no limit."},
	{Name: "limit_gb", Kind: rest.KindFloat, Nullable: true, Max: maxQuotaGiB},
	fieldQuotaTier,
}

// pathDefaultQuota is the path of the default quota, which applies to tenants without their own quota.
const pathDefaultQuota = "/quota/config"

// pathQuota matches slashes, so that they get a clear error instead of 404.
const pathQuota = "/quota/{cache_salt:(?s:.+)}"

// quotaFeature returns the routes of LMCache's FleetEvictionController (tenant quotas, pins and deletes) and the
// eviction metric. Writes go through the log, and reads are served from this replica's state.
func (s *Server) quotaFeature() feature {
	quotas := feature{metrics: []metricFamily{counterVec("kvctrl_coordinator_evicted_keys_total", "result",
		"Number of L2 keys that MP servers were asked to evict, for any reason, by result: the server confirmed "+
			"the eviction, or the request failed.",
		func(sample *planeSample) map[string]int64 { return sample.evictedKeys })}}
	if s.opts.NoEviction {
		return quotas
	}
	writeErrors := []int{400, 422, 503, 504}
	quotas.routes = []replica.Route{
		{
			Method:   "PUT",
			Path:     pathDefaultQuota,
			Fields:   s.handleSetDefaultQuota,
			Body:     bodyDefaultQuota,
			Response: "DefaultQuota",
			Errors:   writeErrors,
			Summary:  "Set the default quota, which applies to tenants without their own quota",
		},
		s.readRoute(pathDefaultQuota, s.handleGetDefaultQuota, "DefaultQuota", "Get the default quota", "tier:quota"),
		{
			Method:   "PUT",
			Path:     pathQuota,
			Fields:   s.handleSetQuota,
			Body:     bodyQuota,
			Response: "QuotaChange",
			Errors:   writeErrors,
			Summary:  "Set a tenant's quota; _default is the tenant without a salt",
		},
		{
			Method:   "DELETE",
			Path:     pathQuota,
			Handle:   s.handleDeleteQuota,
			Response: "QuotaChange",
			Params:   []string{"tier:quota"},
			Errors:   writeErrors,
			Summary:  "Remove a tenant's quota",
		},
		s.readRoute(pathQuota, s.handleGetQuota, "Quota", "Get a tenant's quota and usage", "tier:usage"),
		s.readRoute("/quota", s.handleGetQuota, "Quotas",
			"List the tenants that have a quota or cached chunks", "tier:usage"),
	}
	for i := range quotas.routes {
		quotas.routes[i].Errors = slices.Compact(append([]int{400}, quotas.routes[i].Errors...))
	}
	quotas.routes = append(quotas.routes, s.withCatchUp(s.pinRoutes())...)
	return quotas
}

const (
	// gib is the number of bytes in a GiB, the unit of all quota fields whose names end in _gb.
	gib = 1 << 30
	// maxQuotaGiB is the largest quota whose size in bytes fits into an int64.
	maxQuotaGiB = math.MaxInt64 / gib
)

// bytesToGiB converts a size in bytes to GiB for a JSON response.
func bytesToGiB(bytes int64) rest.Float { return rest.Float(float64(bytes) / gib) }

// checkQuotaTier returns LMCache's error for a tier that has no quotas. The empty tier stands for l2.
func checkQuotaTier(tier string) error {
	if tier != "l2" && tier != "" {
		return badRequest("quotas apply to tier 'l2' only, not '" + tier + "'")
	}
	return nil
}

// checkQuotaTierParam is checkQuotaTier for the tier query parameter.
func checkQuotaTierParam(r *http.Request) error {
	tier, err := tierParam(r)
	if err != nil {
		return err
	}
	return checkQuotaTier(tier)
}

// tierParam returns the tier query parameter. The default is l2.
func tierParam(r *http.Request) (string, error) {
	params := rest.QueryOf(r)
	return params.Word("tier", tierNames, "l2"), params.Err()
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

// quotaChangeResponse is the response to setting or removing a tenant's quota.
type quotaChangeResponse struct {
	Salt   string     `json:"cache_salt"`
	Limit  rest.Float `json:"limit_gb"`
	Status string     `json:"status"`
}

// handleSetQuota handles PUT /quota/{cache_salt}, which sets a tenant's L2 quota.
func (s *Server) handleSetQuota(w http.ResponseWriter, r *http.Request, body rest.Values) error {
	salt := saltInPath(r)
	if err := checkQuotaTier(body["tier"].Str); err != nil {
		return err
	}
	if err := wire.CheckSalt(salt); err != nil {
		return badRequest(err.Error())
	}
	_, err := proposeOperatorWrite(s, w, r, fmt.Sprintf("the quota of %q", salt), adviceRetry,
		mpfsm.EncodeQuota(salt, int64(body["limit_gb"].Float*gib)), mpfsm.DecodeQuota)
	if errors.Is(err, mpfsm.ErrFull) {
		return rest.Problemf(rest.CodeBusy, "cannot add a quota for %q: the limit is %d quotas, with %d MiB of "+
			"salts in total; remove unused quotas, or use the default quota", salt, directory.MaxQuotas,
			directory.MaxQuotaBytes>>20)
	}
	if err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, quotaChangeResponse{
		Salt:   salt,
		Limit:  rest.Float(body["limit_gb"].Float),
		Status: "ok",
	})
}

// handleDeleteQuota handles DELETE /quota/{cache_salt}, which removes a tenant's own quota. As in LMCache, a tenant
// without a quota gets 200 with the status "not_found".
func (s *Server) handleDeleteQuota(w http.ResponseWriter, r *http.Request) error {
	if err := checkQuotaTierParam(r); err != nil {
		return err
	}
	salt := saltInPath(r)
	status := "not_found"
	if wire.CheckSalt(salt) == nil { // an invalid salt cannot have a quota
		existed, err := proposeOperatorWrite(s, w, r, fmt.Sprintf("the removal of the quota of %q", salt), adviceRetry,
			mpfsm.EncodeQuota(salt, directory.NoQuota), mpfsm.DecodeQuota)
		if err != nil {
			return err
		}
		if existed {
			status = "removed"
		}
	}
	return s.WriteJSON(w, http.StatusOK, quotaChangeResponse{Salt: salt, Status: status})
}

// defaultQuotaResponse is the response of GET and PUT /quota/config.
type defaultQuotaResponse struct {
	Limit *rest.Float `json:"default_limit_gb"` // in GiB; nil if there is no default quota
}

// handleSetDefaultQuota handles PUT /quota/config, which sets or removes the default quota. A tenant named "config" has
// the same path, so a body with only limit_gb sets that tenant's quota.
func (s *Server) handleSetDefaultQuota(w http.ResponseWriter, r *http.Request, body rest.Values) error {
	limit := body["default_limit_gb"]
	switch {
	case body == nil:
		return rest.NoBody
	case body["limit_gb"].Present && !limit.Present && !limit.Null:
		return s.handleSetQuota(w, r, body)
	case body["limit_gb"].Null && !limit.Present && !limit.Null: // must not remove the default quota by accident
		return rest.Faults{{Type: "float_type", Loc: []any{"body", "limit_gb"}, Msg: "Input should be a valid number",
			Input: []byte("null")}}
	}
	if err := checkQuotaTier(body["tier"].Str); err != nil {
		return err
	}
	size := int64(directory.NoQuota)
	var response defaultQuotaResponse
	if limit.Present {
		size = int64(limit.Float * gib)
		response.Limit = new(rest.Float(limit.Float))
	}
	_, err := proposeOperatorWrite(s, w, r, "the default quota", adviceRetry,
		mpfsm.EncodeDefaultQuota(size), noResult)
	if err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, response)
}

// handleGetDefaultQuota handles GET /quota/config. It responds with the default quota, or null if there is none.
func (s *Server) handleGetDefaultQuota(w http.ResponseWriter, r *http.Request) error {
	if err := checkQuotaTierParam(r); err != nil {
		return err
	}
	var response defaultQuotaResponse
	if size, ok := s.opts.Directory.DefaultQuota(); ok {
		response.Limit = new(bytesToGiB(size))
	}
	return s.WriteJSON(w, http.StatusOK, response)
}

// TenantQuota is a tenant's quota and usage in one tier. All sizes are in GiB.
type TenantQuota struct {
	Salt   string     `json:"cache_salt"`
	Limit  rest.Float `json:"quota_limit_gb"` // 0 unless Exists is true
	Exists bool       `json:"quota_exists"`   // true if the tenant has its own quota
	Usage  rest.Float `json:"usage_gb"`
	Leased rest.Float `json:"leased_gb,omitempty"` // the size of the chunks that the tenant's leases protect
}

// tenantQuotas returns the tenants that have a quota or cached chunks in a tier, keyed by salt, and their total usage.
func (s *Server) tenantQuotas(tier string) (bySalt map[string]TenantQuota, totalBytes int64) {
	tiersByName := map[string]chunks.Tier{"l1": chunks.L1, "l2": chunks.L2}
	used := s.opts.Directory.Chunks().BytesByTenant(tiersByName[tier])
	bySalt = make(map[string]TenantQuota, len(used))
	for salt, bytes := range used {
		totalBytes += bytes
		bySalt[salt] = TenantQuota{Salt: salt, Usage: bytesToGiB(bytes)}
	}
	if tier == chunks.L2.String() {
		for _, quota := range s.opts.Directory.Quotas() {
			bySalt[quota.Salt] = TenantQuota{
				Salt:   quota.Salt,
				Limit:  bytesToGiB(quota.Bytes),
				Exists: true,
				Usage:  bySalt[quota.Salt].Usage,
			}
		}
		for salt, bytes := range s.opts.Directory.LeasedBytesByTenant() {
			tenant := bySalt[salt]
			tenant.Salt = salt
			tenant.Leased = bytesToGiB(bytes)
			bySalt[salt] = tenant
		}
	}
	return bySalt, totalBytes
}

// handleGetQuota handles GET /quota/{cache_salt} for one tenant, and GET /quota for all tenants. It reports quotas and
// usage.
func (s *Server) handleGetQuota(w http.ResponseWriter, r *http.Request) error {
	tier, err := tierParam(r)
	if err == nil && tier == "all" { // a key that is in both tiers would count twice
		err = badRequest("tier 'all' has no usage accounting; only 'l1', 'l2'")
	}
	if err != nil {
		return err
	}
	all, total := s.tenantQuotas(tier)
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
	}{Total: bytesToGiB(total), Rows: rows})
}
