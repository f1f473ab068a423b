package strict

import (
	"encoding/json"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt"
)

// A client that asks for a dry run or a TTL expects its change not to happen, or not to last. No route that changes
// anything may ignore that, even if it ignores other unknown input.

const ttlField = "ttl_seconds"

// CheckQueryLimits returns rest.Faults if a query asks for a dry run or a TTL. No route takes those as parameters. body
// is the route's schema.
func CheckQueryLimits(rawQuery string, body rest.Schema) error {
	if rawQuery == "" {
		return nil
	}
	query := parseLeniently(rawQuery)
	takesTTL := slices.Contains(body.Names(), ttlField)
	var faults rest.Faults
	for _, name := range slices.Sorted(maps.Keys(query)) {
		reason := whyUnsupported(name)
		if takesTTL && prompt.TTLLookalikes.MatchString(name) {
			reason = prompt.TTLHint + " in the JSON body"
		}
		if i := slices.IndexFunc(query[name], isOn); reason != "" && i >= 0 {
			faults.Add(unknown([]any{"query", name}, rest.AppendString(nil, query[name][i]), reason))
		}
	}
	return asError(faults)
}

// parseLeniently returns the well-formed parameters of a query, including those that a semicolon separates.
func parseLeniently(rawQuery string) url.Values {
	query, _ := url.ParseQuery(strings.ReplaceAll(rawQuery, ";", "&"))
	return query
}

// CheckBodyLimits returns rest.Faults if a JSON object asks for a dry run or a TTL in a field that the schema lacks.
func CheckBodyLimits(body []byte, schema rest.Schema) error {
	var faults rest.Faults
	for name, value := range rest.RawFields(body) {
		reason := whyUnsupported(name)
		if reason == "" || slices.Contains(schema.Names(), name) || !isOn(strings.Trim(string(value), `"`)) {
			continue
		}
		if !json.Valid(value) { // The fault quotes it.
			value = rest.AppendString(nil, string(value))
		}
		faults.Add(unknown([]any{"body", name}, value, reason))
	}
	return asError(faults)
}

var separators = strings.NewReplacer("_", "", "-", "")

// whyUnsupported returns the reason for rejecting a name that asks for a dry run or a TTL, and "" for any other.
func whyUnsupported(name string) string {
	switch strings.ToLower(separators.Replace(name)) {
	case "dryrun":
		return "this route has no dry run"
	case "ttl", "ttlseconds":
		return "this route takes no TTL"
	}
	return ""
}

// isOn is false for the values that ask for neither a dry run nor a TTL.
func isOn(value string) bool {
	return !slices.Contains([]string{"0", "0.0", "false", "null"}, strings.ToLower(value))
}
