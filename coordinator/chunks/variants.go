package chunks

import (
	"cmp"
	"slices"
)

// Deployment tags describe how an engine was started, so clients do not know them. The chunks of one model, tenant and
// LoRA adapter that differ only in their deployment tags are variants. An engine can use the chunks of only one
// variant.
const (
	TagRevision = "revision" // revision of the model's weights
	TagKVDType  = "kv_dtype" // data type of the KV cache
)

// MaxVariants is the maximum number of variants that Table.Variants returns. A client of an engine can set a deployment
// tag that the engine leaves unset, so the number of stored variants has no useful bound.
//
// The bytes that a lease is charged depend on MaxVariants, so changing it requires a new version of the Raft entry.
const MaxVariants = 16

// IsDeploymentTag reports whether a tag name is TagRevision or TagKVDType.
func IsDeploymentTag(name string) bool { return name == TagRevision || name == TagKVDType }

// WithoutDeployment returns the tags without TagRevision and TagKVDType, that is, the tags that all variants share.
func (t Tags) WithoutDeployment() Tags { return t.without(TagRevision).without(TagKVDType) }

// Selects reports whether a request with the tags t refers to chunks with the stored tags. A deployment tag that the
// request does not name matches any value, and a revision without the plugin's suffix matches any suffix. All other
// tags must be equal.
func (t Tags) Selects(stored Tags) bool {
	for _, name := range [...]string{TagRevision, TagKVDType} {
		if _, named := t.Get(name); !named {
			stored = stored.without(name)
		}
	}
	return t == stored || t == stored.WithoutSuffix()
}

// AppendSelectors appends to dst every set of request tags that selects chunks stored with the tags t: first t itself,
// and then t with each combination of its suffix and its deployment tags removed.
func (t Tags) AppendSelectors(dst []Tags) []Tags {
	start := len(dst)
	dst = append(dst, t)
	for _, wider := range [...]Tags{t.WithoutSuffix(), t.without(TagRevision)} {
		if wider != dst[len(dst)-1] {
			dst = append(dst, wider)
		}
	}
	if _, present := t.Get(TagKVDType); present {
		for _, selector := range dst[start:] {
			dst = append(dst, selector.without(TagKVDType))
		}
	}
	return dst
}

// variantStats holds the totals of one variant, that is, of one namespace that has deployment tags.
type variantStats struct {
	suffix   string // the plugin's suffix in the variant's tags, or ""
	families int    // number of interned key families in the namespace; serves as the reference count
	keys     int64  // number of placements in those families
}

// acquireVariant returns the totals of a newly interned family's variant, creates them if necessary, and increments
// their reference count. It returns nil if the family has no deployment tags.
func (t *Table) acquireVariant(f *Family) *variantStats {
	base := Namespace{Model: f.Model, Salt: f.Salt, Tags: f.Tags.WithoutDeployment()}
	if base.Tags == f.Tags {
		return nil
	}
	if t.variants[base] == nil {
		t.variants[base] = map[Tags]*variantStats{}
	}
	variant := t.variants[base][f.Tags]
	if variant == nil {
		variant = &variantStats{suffix: f.Tags.Suffix()}
		t.variants[base][f.Tags] = variant
	}
	variant.families++
	return variant
}

// releaseVariant releases a family's reference from acquireVariant, and deletes the variant with its last reference.
// variant may be nil.
func (t *Table) releaseVariant(f *Family, variant *variantStats) {
	if variant == nil {
		return
	}
	variant.families--
	if variant.families > 0 {
		return
	}
	base := Namespace{Model: f.Model, Salt: f.Salt, Tags: f.Tags.WithoutDeployment()}
	delete(t.variants[base], f.Tags)
	if len(t.variants[base]) == 0 {
		delete(t.variants, base)
	}
}

// Variants appends to dst the tags under which a request for the namespace s may find chunks: first s.Tags, and then
// the tags of the other stored variants that s.Tags selects, by descending number of keys. It appends at most
// MaxVariants elements. The result is the same on all replicas.
func (t *Table) Variants(s Namespace, dst []Tags) []Tags {
	return t.PreferredVariants(s, nil, false, dst)
}

// PreferredVariants is like Variants, but puts the variants with the given suffixes before the other stored ones, and
// has room for one of each. If only is true, it leaves the others out.
func (t *Table) PreferredVariants(s Namespace, suffixes []string, only bool, dst []Tags) []Tags {
	dst = append(dst, s.Tags)
	start := len(dst)
	t.mu.RLock()
	defer t.mu.RUnlock()
	stored := t.variants[Namespace{Model: s.Model, Salt: s.Salt, Tags: s.Tags.WithoutDeployment()}]
	rank := func(variant *variantStats) int {
		if slices.Contains(suffixes, variant.suffix) {
			return 0
		}
		return 1
	}
	bestFirst := func(a, b Tags) int {
		x, y := stored[a], stored[b]
		return cmp.Or(rank(x)-rank(y), cmp.Compare(y.keys, x.keys), a.compare(b))
	}
	for tags, variant := range stored {
		if variant.keys > 0 && (!only || rank(variant) == 0) && tags != s.Tags && s.Tags.Selects(tags) {
			i, _ := slices.BinarySearchFunc(dst[start:], tags, bestFirst)
			dst = slices.Insert(dst, start+i, tags)
			dst = dst[:min(len(dst), start+max(MaxVariants-1, len(suffixes)))]
		}
	}
	return dst
}

// Suffixes returns every suffix with which chunks of a namespace are stored, sorted. s.Tags must have none.
func (t *Table) Suffixes(s Namespace) (suffixes []string) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for tags, variant := range t.variants[Namespace{Model: s.Model, Salt: s.Salt, Tags: s.Tags.WithoutDeployment()}] {
		if variant.keys > 0 && variant.suffix != "" && tags.WithoutSuffix() == s.Tags {
			suffixes = append(suffixes, variant.suffix)
		}
	}
	slices.Sort(suffixes)
	return suffixes
}

// OtherParts returns the sorted tags under which the other servers of a multi-node engine have stored chunks, given
// the namespace of one server. The result is nil for an engine that has one server, or no suffix.
func (t *Table) OtherParts(s Namespace) (parts []Tags) {
	suffix := s.Tags.Suffix()
	if suffix == "" {
		return nil
	}
	t.mu.RLock()
	defer t.mu.RUnlock()
	for tags, variant := range t.variants[Namespace{Model: s.Model, Salt: s.Salt, Tags: s.Tags.WithoutDeployment()}] {
		if variant.keys > 0 && isOtherPart(suffix, variant.suffix) && tags.WithoutSuffix() == s.Tags.WithoutSuffix() {
			parts = append(parts, tags)
		}
	}
	slices.Sort(parts)
	return parts
}

// RunsVariant reports whether a server holds any chunk with the same model and deployment tags as s, for any tenant or
// LoRA adapter. Without a suffix, such a chunk is the only evidence of how the server's engines were started.
//
// Cost: linear in the number of the server's key families.
func (t *Table) RunsVariant(instance string, s Namespace) bool {
	revision, _ := s.Tags.Get(TagRevision)
	dtype, _ := s.Tags.Get(TagKVDType)
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, holderID := range t.privateHolders(instance) {
		for familyID := range t.holders.entries[holderID].value.usage {
			f := &t.families.entries[familyID].key
			heldRevision, _ := f.Tags.Get(TagRevision)
			heldDType, _ := f.Tags.Get(TagKVDType)
			if f.Model == s.Model && heldRevision == revision && heldDType == dtype {
				return true
			}
		}
	}
	return false
}

// TagSets returns the sorted tags, without their suffixes, under which a model and a tenant have chunks that match
// s.Tags apart from optional tags. An optional tag that s.Tags has must still match. The result omits s.Tags itself.
//
// Cost: linear in the number of all key families, unless only deployment tags are optional.
func (t *Table) TagSets(s Namespace, optional []string) (found []Tags) {
	ignored := map[string]bool{}
	onlyDeployment := true
	for _, name := range optional {
		if _, named := s.Tags.Get(name); !named {
			ignored[name] = true
			onlyDeployment = onlyDeployment && IsDeploymentTag(name)
		}
	}
	add := func(stored Tags) {
		if s.Tags.Suffix() == "" {
			stored = stored.WithoutSuffix()
		}
		rest := stored
		for name := range stored.All() {
			if ignored[name] {
				rest = rest.without(name)
			}
		}
		if rest == s.Tags && stored != s.Tags {
			found = append(found, stored)
		}
	}

	t.mu.RLock()
	defer t.mu.RUnlock()
	if onlyDeployment {
		shared := Namespace{Model: s.Model, Salt: s.Salt, Tags: s.Tags.WithoutDeployment()}
		for tags, variant := range t.variants[shared] {
			if variant.keys > 0 {
				add(tags)
			}
		}
	} else {
		for f, id := range t.families.ids {
			if f.Model == s.Model && f.Salt == s.Salt && t.families.entries[id].value.stored.keys > 0 {
				add(f.Tags)
			}
		}
	}
	slices.Sort(found)
	return slices.Compact(found)
}
