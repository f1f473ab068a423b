package jobs

import (
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/storage/spelling"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// Some buckets list a model under another name, or not at all (see package spelling). This file finds out whether a
// listing can be taken as it is.

// maxTestedGuesses is the number of objects that testGuesses deletes.
const maxTestedGuesses = 16

func (p *purger) resolverFor(i *inspection) *spelling.Resolver {
	return p.Inspector.Spellings.Resolver(p.Inspector.Directory(), i.pool, i.server.ID)
}

// observeNames reads the first objects of each pool before the deletes, if it matters how the store treats names. The
// purged objects may be the only evidence that it preserves them, and paths sort before letters and digits. After a
// failure, the purge only lacks that evidence.
func (p *purger) observeNames(t *plan.Task) {
	matters := spelling.Normalize(p.spec.Model) != p.spec.Model || p.modelOutsideBucket() != ""
	if !matters {
		return
	}
	inspections := slices.DeleteFunc(p.newInspections(), (*inspection).isDisk)
	onePerPool := slices.CompactFunc(inspections, func(a, b *inspection) bool { return a.pool == b.pool })
	plan.ForEach(t, onePerPool, maxListedPools, func(t *plan.Task, i *inspection) {
		names := p.resolverFor(i)
		page := &plan.List{Server: i.server, Adapter: topology.Type(i.pool.Backend)}
		t.Do(page)
		for page.Err == nil && len(page.Objects) == 0 && page.Next != "" && p.sleep(t, listPageDelay) == nil {
			page = &plan.List{Server: page.Server, Adapter: page.Adapter, Token: page.Next}
			t.Do(page)
		}
		for _, object := range page.Objects {
			names.Resolve(object.Key)
		}
	})
}

// modelOutsideBucket returns a model that the purge covers and whose path leaves the bucket, or "".
func (p *purger) modelOutsideBucket() string {
	models := []string{p.spec.Model}
	if p.spec.Model == "" {
		models = spelling.FleetModels(p.Inspector.Directory())
	}
	if i := slices.IndexFunc(models, spelling.LeavesBucket); i >= 0 {
		return models[i]
	}
	return ""
}

// listingGap returns why a complete listing may have missed objects of the purge, or "".
func (p *purger) listingGap(names *spelling.Resolver) string {
	model := p.modelOutsideBucket()
	if model == "" || names.PreservesNames() {
		return ""
	}
	return fmt.Sprintf("some stores do not list the objects of the model %q, whose path leaves the bucket", model)
}

// testGuesses handles objects that were taken for the model's under a normalized name, and that its deletes have not
// removed. Either the deletes fail, or the store preserves names and the objects are another model's. LMCache reports a
// delete only if the store has accepted it, so an object that outlasts the report proves the latter.
func (p *purger) testGuesses(t *plan.Task, i *inspection) error {
	guessed := i.guessed
	if len(guessed) == 0 {
		return nil
	}
	watch := &plan.Watch{Server: i.server.ID, Chunks: map[plan.Chunk]bool{}, L2Deletes: true}
	for _, key := range guessed {
		watch.Chunks[plan.Chunk{Namespace: key.Namespace(), Hash: string(key.Hash)}] = true
	}
	reported := map[plan.Chunk]bool{}
	allReported := func() bool { return len(reported) == len(watch.Chunks) }
	p.Watch(watch, func(events plan.Events) {
		for _, deleted := range events.Deleted {
			reported[deleted.Chunk] = true
		}
	})
	err := p.send(t, &purgeRequest{holder: i.pool.Holder(), server: i.server, keys: slices.Clone(guessed)})
	if err == nil {
		err = p.awaitUntil(t, p.Now().Add(inspectionPatience), allReported)
	}
	p.Cancel(watch)
	if err != nil || !allReported() {
		return err
	}

	sameKey := func(a, b chunks.Key) bool { return a.Name() == b.Name() }
	if err := p.list(t, i, false); err != nil || !i.done || !slices.EqualFunc(i.guessed, guessed, sameKey) {
		return err
	}
	i.preservesNames = true
	return p.list(t, i, false)
}
