package chunks

import "slices"

// This file lists the models, namespaces and key families that have chunks. The queries use running totals and read no
// rows, so hidden placements count too.

// HasModel reports whether any chunk of a model has a placement, for any tenant.
func (t *Table) HasModel(model string) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, stats := range t.shapesByModel[model] {
		if stats.stored.keys > 0 { // A shape without placements remains until it is swept.
			return true
		}
	}
	return false
}

// Models returns the names of the models for which HasModel is true, in no particular order.
func (t *Table) Models() (names []string) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for model, shapes := range t.shapesByModel {
		for _, stats := range shapes {
			if stats.stored.keys > 0 {
				names = append(names, model)
				break
			}
		}
	}
	return names
}

// HasAdapterChunks reports whether any stored chunk of a model has the tag of a LoRA adapter.
func (t *Table) HasAdapterChunks(model string) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, stats := range t.shapesByModel[model] {
		if stats.adapterKeys > 0 {
			return true
		}
	}
	return false
}

// HasNamespace reports whether any chunk is stored with exactly the model, salt and tags of a namespace.
func (t *Table) HasNamespace(s Namespace) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for f := range t.shapesByModel[s.Model] {
		f.Salt = s.Salt
		f.Tags = s.Tags
		if id := t.families.ids[f]; id != 0 && t.families.entries[id].value.stored.keys > 0 {
			return true
		}
	}
	return false
}

// Namespaces returns the number of distinct pairs of a namespace and a world size that have placements.
func (t *Table) Namespaces() int {
	t.mu.RLock()
	defer t.mu.RUnlock()
	type spaceAndWorld struct {
		Namespace
		worldSize int64
	}
	seen := map[spaceAndWorld]bool{}
	for id := range t.families.entries {
		if family := &t.families.entries[id]; family.value.stored.keys > 0 {
			seen[spaceAndWorld{Namespace: family.key.Namespace(), worldSize: family.key.worldSize()}] = true
		}
	}
	return len(seen)
}

// FamiliesIn returns the key families of a namespace that have placements from engines with the given world size, in
// no particular order. The result covers all object groups, all ranks and any number of ranks per node.
func (t *Table) FamiliesIn(s Namespace, worldSize int) (families []Family) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for f := range t.shapesByModel[s.Model] {
		f.Salt = s.Salt
		f.Tags = s.Tags
		if f.worldSize() == int64(worldSize) && t.families.entries[t.families.ids[f]].value.stored.keys > 0 {
			families = append(families, f)
		}
	}
	return families
}

// GroupsOf returns the object groups, other than 0, of the known key families that equal f in everything but the group.
// The groups are in ascending order, and most models have none. The result may include a group whose last placement is
// gone but has not been swept yet.
func (t *Table) GroupsOf(f Family) (groups []int64) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for shape := range t.shapesByModel[f.Model] {
		f.Group = shape.Group
		if shape.Group != 0 && shape == f.shape() && t.families.ids[f] != 0 {
			groups = append(groups, f.Group)
		}
	}
	slices.Sort(groups)
	return groups
}
