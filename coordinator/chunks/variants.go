package chunks

import (
	"cmp"
	"slices"
)

// Deployment tags describe how an engine was started, so clients do not know them. The chunks of one model, tenant and
// adapter that differ only in their deployment tags are variants. An engine can use the chunks of only one variant.
const (
	TagRevision = "revision"
	TagKVDType  = "kv_dtype"
)

// MaxVariants is the number of variants that Table.Variants returns. A client of an engine can set a deployment tag
// that the engine leaves unset, so the number of stored variants has no useful bound.
//
// MaxVariants is a rule of Apply: the weight of a lease depends on it, so a change needs a new entry version.
const MaxVariants = 16

// IsDeploymentTag reports whether a tag name is TagRevision or TagKVDType.
func IsDeploymentTag(name string) bool { return name == TagRevision || name == TagKVDType }

// Get returns the value of a tag, and whether the tag is present.
func (t Tags) Get(name string) (value string, found bool) {
	for n, v := range t.All() {
		if n == name {
			return v, true
		}
	}
	return "", false
}

// without returns the tags without the named tag. It allocates only if the tag is between two others.
func (t Tags) without(name string) Tags {
	for rest := string(t); rest != ""; {
		current, afterName := cutText(rest)
		_, after := cutText(afterName)
		if current == name {
			return t[:len(t)-len(rest)] + Tags(after)
		}
		rest = after
	}
	return t
}

// WithoutDeployment returns the tags that all variants have in common.
func (t Tags) WithoutDeployment() Tags { return t.without(TagRevision).without(TagKVDType) }

// Selects reports whether a request with these tags refers to chunks with the stored tags. A deployment tag that the
// request does not name matches any value. All other tags must be equal.
func (t Tags) Selects(stored Tags) bool {
	for _, name := range [...]string{TagRevision, TagKVDType} {
		if _, named := t.Get(name); !named {
			stored = stored.without(name)
		}
	}
	return t == stored
}

// AppendSelectors appends the tags of every request that selects chunks with these tags, starting with t itself.
func (t Tags) AppendSelectors(dst []Tags) []Tags {
	first := len(dst)
	dst = append(dst, t)
	for _, name := range [...]string{TagRevision, TagKVDType} {
		if _, present := t.Get(name); present {
			for _, selector := range dst[first:] {
				dst = append(dst, selector.without(name))
			}
		}
	}
	return dst
}

// variant counts what is stored for one space that has deployment tags.
type variant struct {
	families int   // families that have a number
	keys     int64 // placements of these families
}

// joinVariant adds a new family to its variant. It returns nil if the family has no deployment tags.
func (t *Table) joinVariant(f *Family) *variant {
	common := Space{Model: f.Model, Salt: f.Salt, Tags: f.Tags.WithoutDeployment()}
	if common.Tags == f.Tags {
		return nil
	}
	if t.variants[common] == nil {
		t.variants[common] = map[Tags]*variant{}
	}
	v := t.variants[common][f.Tags]
	if v == nil {
		v = &variant{}
		t.variants[common][f.Tags] = v
	}
	v.families++
	return v
}

// leaveVariant is the reverse of joinVariant.
func (t *Table) leaveVariant(f *Family, v *variant) {
	if v == nil {
		return
	}
	v.families--
	if v.families > 0 {
		return
	}
	common := Space{Model: f.Model, Salt: f.Salt, Tags: f.Tags.WithoutDeployment()}
	delete(t.variants[common], f.Tags)
	if len(t.variants[common]) == 0 {
		delete(t.variants, common)
	}
}

// Variants appends s.Tags, and then the tags of the other stored variants that s.Tags selects, those with the most
// keys first. It appends at most MaxVariants elements. The result is the same on all replicas.
func (t *Table) Variants(s Space, into []Tags) []Tags {
	into = append(into, s.Tags)
	first := len(into)
	t.mu.RLock()
	defer t.mu.RUnlock()
	stored := t.variants[Space{Model: s.Model, Salt: s.Salt, Tags: s.Tags.WithoutDeployment()}]
	largestFirst := func(a, b Tags) int { return cmp.Or(cmp.Compare(stored[b].keys, stored[a].keys), a.compare(b)) }
	for tags, v := range stored {
		if v.keys > 0 && tags != s.Tags && s.Tags.Selects(tags) {
			i, _ := slices.BinarySearchFunc(into[first:], tags, largestFirst)
			into = slices.Insert(into, first+i, tags)
			into = into[:min(len(into), first+MaxVariants-1)]
		}
	}
	return into
}

// RunsVariant reports whether a server holds any chunk of a model with the same deployment tags as s, for any tenant
// or adapter. That is the only evidence of how the server's engines were started.
//
// Cost: linear in the number of the server's key families.
func (t *Table) RunsVariant(instance string, s Space) bool {
	revision, _ := s.Tags.Get(TagRevision)
	dtype, _ := s.Tags.Get(TagKVDType)
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, holder := range t.ownedBy(instance) {
		for number := range t.holders.all[holder].of.usage {
			f := &t.families.all[number].key
			heldRevision, _ := f.Tags.Get(TagRevision)
			heldDType, _ := f.Tags.Get(TagKVDType)
			if f.Model == s.Model && heldRevision == revision && heldDType == dtype {
				return true
			}
		}
	}
	return false
}
