package promptscope

import (
	"bytes"
	"regexp"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/internal/encoding/suggest"
)

// vLLM, the CLI and the REST API each spell a scope differently. This file recognizes the spellings, so that a command
// can refuse those that it does not read. If it ignored one, it would act on the same tokens in another scope.

// TagPrefix starts the name of a field that sets one tag in a request to vLLM.
const TagPrefix = "lmcache.tag."

// Part is a part of a scope. The zero value is none.
type Part string

// The parts of a scope.
const (
	Tenant  Part = "tenant"
	Tags    Part = "tags"
	Adapter Part = "LoRA adapter"
)

// maxNameBytes bounds the part of a name that is examined.
const maxNameBytes = 64

// spellings match the result of squeeze.
var spellings = []struct {
	part    Part
	pattern *regexp.Regexp
}{
	{Tenant, regexp.MustCompile(`^(x|kv|lmcache|cache)*(tenant|salt)+(id|name)?s?$`)},
	{Tags, regexp.MustCompile(`^(x|kv|lmcache|cache|request)*tags?$`)},
	{Adapter, regexp.MustCompile(`^(lora|adapter)+(int|local)?(id|name|path|request|module)?s?$`)},
}

// singleTag matches a name that sets one tag, such as lmcache.tag.app, tags.app or tags[app].
var singleTag = regexp.MustCompile(`(?i)^tags?[.\[]|lmcache[._-]tags?[._-]`)

// PartNamedBy returns the part of a scope that a field or parameter with this name is meant to set, or "". It does not
// recognize "model", in which a request to vLLM names an adapter, because that usually names the base model.
func PartNamedBy(name string) Part {
	name = name[:min(len(name), maxNameBytes)]
	if singleTag.MatchString(name) {
		return Tags
	}
	name = squeeze(name)
	for _, s := range spellings {
		if s.pattern.MatchString(name) {
			return s.part
		}
	}
	if suggest.IsTypo(name, "cachesalt") { // The other names are too close to ordinary ones, such as local_name.
		return Tenant
	}
	return ""
}

var containers = []string{"extrabody", "kvtransferparams", "requestconfigs", "samplingparams", "extraargs", "vllmxargs"}

// IsContainer reports whether a field with this name is one of the objects in which requests to vLLM and LMCache nest
// the parts of a scope, such as kv_transfer_params.
func IsContainer(name string) bool {
	return len(name) <= maxNameBytes && slices.Contains(containers, squeeze(name))
}

// IsEmpty reports whether the text of a field or parameter has no content, and so names no scope.
func IsEmpty(value []byte) bool {
	switch string(bytes.TrimSpace(value)) {
	case "", "null", `""`, "{}", "[]":
		return true
	}
	return false
}

var separators = strings.NewReplacer("_", "", "-", "", ".", "", " ", "")

// squeeze makes cache_salt, cacheSalt and "Cache Salt" the same name.
func squeeze(name string) string {
	return separators.Replace(strings.ToLower(strings.TrimSpace(name)))
}
