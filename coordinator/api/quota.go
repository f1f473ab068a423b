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

// tiers are the values of LMCache's parameter and field tier.
var tiers = []string{"l1", "l2", "all"}

var (
	fieldTier = rest.Field{Name: "tier", Kind: rest.KindString, Words: tiers, Doc: "Quotas are for l2 only.",
		Shape: map[string]any{"enum": []string{"l2"}}}

	bodyQuota = rest.Schema{{Name: "limit_gb", Kind: rest.KindFloat, Required: true, Most: mostGiB,
		Doc: "How much the tenant may keep in L2, in GiB; 0 for nothing."}, fieldTier}
	bodyDefaultQuota = rest.Schema{{Name: "default_limit_gb", Kind: rest.KindFloat, Nullable: true, Most: mostGiB,
		Doc: "The same for each tenant without a quota of its own; null for no limit."},
		{Name: "limit_gb", Kind: rest.KindFloat, Nullable: true, Most: mostGiB}, fieldTier}
)

const pathDefaultQuota = "/quota/config"

// quotas is what LMCache has with its FleetEvictionController: quotas of tenants, pins, and deletes. They are
// written for the whole cluster, and read from this replica's own state.
func (s *Server) quotas() part {
	p := part{metrics: []family{counters("kvctrl_coordinator_evicted_keys_total", "result",
		"Copies in L2 that servers were asked to delete because of quotas: confirmed by the server, or in a request "+
			"that failed.",
		func(s *sample) map[string]int64 { return s.evicted })}}
	if s.opts.NoEviction {
		return p
	}
	const one = "/quota/{cache_salt:(?s:.+)}" // a slash is refused in words
	refused := []int{400, 422, 503, 504}
	p.routes = []replica.Route{
		{Method: "PUT", Path: pathDefaultQuota, Fields: s.setDefaultQuota, Body: bodyDefaultQuota,
			Answer: "DefaultQuota", Errors: refused,
			Summary: "Set the quota of tenants that have none of their own"},
		s.read(pathDefaultQuota, s.defaultQuota, "DefaultQuota", "The quota of tenants that have none of their own",
			"tier:quota"),
		{Method: "PUT", Path: one, Fields: s.setQuota, Body: bodyQuota, Answer: "QuotaChange", Errors: refused,
			Summary: "Set a tenant's quota; _default is the tenant without a salt"},
		{Method: "DELETE", Path: one, Handle: s.deleteQuota, Answer: "QuotaChange", Params: []string{"tier:quota"},
			Errors: refused, Summary: "Remove a tenant's quota"},
		s.read(one, s.quota, "Quota", "A tenant's quota, and what it uses", "tier:usage"),
		s.read("/quota", s.quota, "Quotas", "All tenants with a quota or something in the cache", "tier:usage"),
	}
	for i := range p.routes {
		p.routes[i].Errors = slices.Compact(append([]int{400}, p.routes[i].Errors...))
	}
	p.routes = append(p.routes, s.pinRoutes()...)
	return p
}

const (
	gib     = 1 << 30
	mostGiB = math.MaxInt64 / gib
)

func inGiB(bytes int64) rest.Float { return rest.Float(float64(bytes) / gib) }

// limited refuses tiers without quotas.
func limited(tier string, err error) error {
	if err == nil && tier != "l2" && tier != "" {
		err = badRequest("quotas apply to tier 'l2' only, not '" + tier + "'")
	}
	return err
}

func tierOf(r *http.Request) (string, error) {
	q := rest.QueryOf(r)
	return q.Word("tier", tiers, "l2"), q.Err()
}

// salted returns the tenant in a path, which is config in that of the default quota. Bytes that are no UTF-8 are
// replaced, as LMCache does.
func salted(r *http.Request) string {
	switch salt, other := mux.Vars(r)["cache_salt"]; {
	case !other:
		return "config"
	case salt == "_default":
		return ""
	default:
		return string([]rune(salt))
	}
}

// quotaChange is the answer to a change.
type quotaChange struct {
	Salt   string     `json:"cache_salt"`
	Limit  rest.Float `json:"limit_gb"`
	Status string     `json:"status"`
}

func (s *Server) setQuota(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	salt := salted(r)
	if err := limited(vs["tier"].Str, nil); err != nil {
		return err
	}
	if err := wire.CheckSalt(salt); err != nil {
		return badRequest(err.Error())
	}
	_, err := change(s, w, r, fmt.Sprintf("the quota of %q", salt), sendAgain,
		coordinator.EncodeQuota(salt, int64(vs["limit_gb"].Float*gib)), coordinator.DecodeQuota)
	if errors.Is(err, coordinator.ErrFull) {
		return rest.Problemf(rest.CodeBusy, "%d tenants have quotas, which is the most", directory.MaxQuotas)
	}
	if err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, quotaChange{salt, rest.Float(vs["limit_gb"].Float), "ok"})
}

func (s *Server) deleteQuota(w http.ResponseWriter, r *http.Request) error {
	if err := limited(tierOf(r)); err != nil {
		return err
	}
	salt, status := salted(r), "not_found"
	if wire.CheckSalt(salt) == nil { // no other can have one
		was, err := change(s, w, r, fmt.Sprintf("removing the quota of %q", salt), sendAgain,
			coordinator.EncodeQuota(salt, directory.None), coordinator.DecodeQuota)
		if err != nil {
			return err
		}
		if was {
			status = "removed"
		}
	}
	return s.WriteJSON(w, http.StatusOK, quotaChange{salt, 0, status})
}

// defaultLimit is the default quota in an answer.
type defaultLimit struct {
	Limit *rest.Float `json:"default_limit_gb"`
}

// setDefaultQuota also takes the quota of a tenant called config, whose path this is: its
// body has another field.
func (s *Server) setDefaultQuota(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	limit := vs["default_limit_gb"]
	switch {
	case vs == nil:
		return rest.NoBody
	case vs["limit_gb"].Present && !limit.Present && !limit.Null:
		return s.setQuota(w, r, vs)
	case vs["limit_gb"].Null && !limit.Present && !limit.Null: // no limit for a tenant would be one for all
		return rest.Faults{{Type: "float_type", Loc: []any{"body", "limit_gb"}, Msg: "Input should be a valid number",
			Input: []byte("null")}}
	}
	if err := limited(vs["tier"].Str, nil); err != nil {
		return err
	}
	size, answer := int64(directory.None), defaultLimit{}
	if limit.Present {
		size, answer.Limit = int64(limit.Float*gib), new(rest.Float(limit.Float))
	}
	_, err := change(s, w, r, "the default quota", sendAgain, coordinator.EncodeDefaultQuota(size), done)
	if err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, answer)
}

func (s *Server) defaultQuota(w http.ResponseWriter, r *http.Request) error {
	if err := limited(tierOf(r)); err != nil {
		return err
	}
	var answer defaultLimit
	if size, ok := s.opts.Directory.DefaultQuota(); ok {
		answer.Limit = new(inGiB(size))
	}
	return s.WriteJSON(w, http.StatusOK, answer)
}

// TenantQuota is what a tenant may keep in a tier, and what it does.
type TenantQuota struct {
	Salt   string     `json:"cache_salt"`
	Limit  rest.Float `json:"quota_limit_gb"`
	Exists bool       `json:"quota_exists"`
	Usage  rest.Float `json:"usage_gb"`
	Leased rest.Float `json:"leased_gb,omitempty"`
}

// tenants returns the tenants with a quota or something in a tier, and what all of them have there.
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
			one := all[salt]
			one.Salt, one.Leased = salt, inGiB(n)
			all[salt] = one
		}
	}
	return all, total
}

// quota answers for the tenant in the path, or for all.
func (s *Server) quota(w http.ResponseWriter, r *http.Request) error {
	tier, err := tierOf(r)
	if err == nil && tier == "all" { // a key in both would count twice
		err = badRequest("tier 'all' has no usage accounting; only 'l1', 'l2'")
	}
	if err != nil {
		return err
	}
	all, total := s.tenants(tier)
	if len(mux.Vars(r)) > 0 {
		one := all[salted(r)]
		one.Salt = salted(r)
		return s.WriteJSON(w, http.StatusOK, one)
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
