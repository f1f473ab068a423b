package repair

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/keybatch"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/storage/spelling"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// pageSize is LMCache's maximum.
	pageSize = 5000
	// maxListedKeys limits the memory of a repair, which keeps 8 bytes per listed key.
	maxListedKeys = 32 << 20
)

// errRepairAborted means that the state machine no longer accepts the repair's entries.
var errRepairAborted = errors.New("the repair was aborted by a newer repair or by too many concurrent cache events")

// repairInProgress reports whether the Listing of Directory.RepairState describes a repair that has not ended.
// RepairState sets Changed to -1 otherwise.
func repairInProgress(listing directory.Listing) bool { return listing.Changed >= 0 }

// isShared reports whether a pool is shared. Only a private pool has an owner.
func isShared(pool directory.Pool) bool { return pool.Instance == "" }

// poolRepair is one attempt to make the index of a pool match the contents of its bucket, the store behind the pool.
// It asks a server that mounts the pool, the lister, for a listing of the bucket. It then adds the listed keys that the
// index lacks, and removes the indexed keys that were not listed.
type poolRepair struct {
	repairer *Repairer
	dir      *directory.Directory
	pool     directory.Pool
	// template holds the fields that all log entries of the repair have in common.
	template directory.Repair

	// lister is the server that is being listed, and listedBy holds those whose listing is complete.
	lister   directory.Server
	listedBy []directory.Server
	// stores provides the location of each pool's bucket.
	stores *pools.Comparer
	// names restores the model names that the bucket has changed in the current listing.
	names *spelling.Resolver

	// listed holds the fingerprint of each listed key. It is sorted after each server's last page.
	listed []uint64
	seed   maphash.Seed
	// pending holds the keys for the next entry.
	pending keybatch.Batch
	// pendingElsewhere is true if the index also has one of the pending keys in another bucket.
	pendingElsewhere bool

	correctedKeys int64
	// keysInOtherPools counts the listed keys that the index has in another pool that may be the same bucket. They
	// make the pool unlistable.
	keysInOtherPools int
	// rejectedKeys counts the listed keys whose tags the directory does not admit. They make the repair fail.
	rejectedKeys int
}

// repairPool lists a pool through lister, corrects its index and marks it as complete, or as unlistable if a
// listing cannot cover it. After an error, the pool stays incomplete and keeps the corrections so far.
func (h *Repairer) repairPool(ctx context.Context, id directory.Repair, lister directory.Server) error {
	r := &poolRepair{
		repairer: h, dir: h.opts.Directory, pool: id.Pool, template: id, lister: lister, seed: maphash.MakeSeed(),
	}
	listable, err := r.isListable(ctx)
	if err != nil {
		return err
	}
	if !listable {
		return r.commitStep(ctx, directory.Unlistable)
	}
	if err := r.learnNames(ctx); err != nil {
		return err
	}

	started := time.Now()
	r.template.Bits = directory.FilterBits(r.dir.Chunks().Keys())
	if err := r.commitStep(ctx, directory.Begin); err != nil {
		return err
	}
	err = r.reconcile(ctx)
	if err == nil && r.rejectedKeys > 0 {
		err = fmt.Errorf("%d listed keys have tags that the directory cannot accept at present", r.rejectedKeys)
	}
	if err == nil && !repairInProgress(r.dir.RepairState().Listing) {
		err = errRepairAborted
	}
	if err != nil {
		_ = r.commitStep(ctx, directory.Abandon) // If this fails, the next repair ends this one.
		return err
	}

	finalSteps := []directory.RepairStep{directory.Complete}
	if r.keysInOtherPools > 0 { // The listing cannot show whether this server has its own copies of those keys.
		finalSteps = []directory.RepairStep{directory.Unlistable, directory.Abandon}
	}
	for _, step := range finalSteps {
		if err := r.commitStep(ctx, step); err != nil {
			return err
		}
	}
	h.opts.Logger.Info("reconciled the index with the contents of an L2 storage pool",
		"instance", r.pool.Instance,
		"backend", r.pool.Backend,
		"listed_by", r.lister.ID,
		"keys_listed", len(r.listed),
		"keys_corrected", r.correctedKeys,
		"keys_in_other_pools", r.keysInOtherPools,
		"took", time.Since(started).Round(time.Millisecond))
	return nil
}

// confirmRemoval returns an error unless this replica is the leader and each listing came from a current registration.
// A server that has registered again may have changed its storage, and its old address may have belonged to another
// server.
//
// A pause after this check is harmless, because a deposed leader cannot commit the removal.
func (r *poolRepair) confirmRemoval(ctx context.Context) error {
	if _, err := r.repairer.commit(ctx, mpfsm.EncodeBarrier()); err != nil {
		return fmt.Errorf("cannot confirm that this replica is the leader: %w", err)
	}
	for _, lister := range r.listedBy {
		current, mounts := r.dir.MountingServer(lister.ID, r.pool)
		if !mounts || current.RegistrationID != lister.RegistrationID {
			return fmt.Errorf("MP server %q left or re-registered during the repair, so no keys are removed", lister.ID)
		}
	}
	return nil
}

// commitStep commits a step without keys.
func (r *poolRepair) commitStep(ctx context.Context, step directory.RepairStep) error {
	entry := r.template
	entry.Step = step
	// The state machine lets a repair begin in a complete pool only if it is flagged as a scan.
	entry.Scan = step == directory.Begin && !r.repairer.needsListing(r.pool)
	result, err := r.repairer.commitPoolStep(ctx, entry)
	if err == nil && !result.Active && step == directory.Begin {
		return errRepairAborted
	}
	return err
}

// adapterType returns the type of the pool's L2 adapter, such as "s3".
func (r *poolRepair) adapterType() string { return topology.Type(r.pool.Backend) }

// isListable reports whether the lister can enumerate all keys of the pool.
func (r *poolRepair) isListable(ctx context.Context) (bool, error) {
	requestCtx, cancel := context.WithTimeout(ctx, client.DefaultDeadline)
	defer cancel()
	types, err := r.repairer.opts.Servers.Adapters(requestCtx, r.lister)
	if err != nil && !client.IsRejection(err, "") { // Older servers do not have this endpoint.
		return false, fmt.Errorf("cannot get the L2 adapters of MP server %q: %w", r.lister.ID, err)
	}
	isOtherType := func(adapterType string) bool { return adapterType != r.adapterType() }
	sameType := slices.DeleteFunc(slices.Clone(types), isOtherType)
	if len(sameType) > 1 { // A listing covers only the first adapter of a type.
		return false, nil
	}
	_, err = r.listPage(ctx, "", 1) // This fails if the server no longer has the adapter.
	if client.IsRejection(err, "does not support listing") {
		return false, nil
	}
	return true, err
}

// listPage requests and validates one page of the pool's keys, and returns them with the fleet's names of their models.
func (r *poolRepair) listPage(ctx context.Context, token string, size int) (client.Page, error) {
	ctx, cancel := context.WithTimeout(ctx, client.DefaultDeadline)
	defer cancel()
	p, err := r.repairer.opts.Servers.List(ctx, r.lister, r.adapterType(), token, size)
	switch {
	case err != nil:
		return p, fmt.Errorf("cannot list backend %q on MP server %q: %w", r.pool.Backend, r.lister.ID, err)
	case p.Adapter != r.adapterType() || p.Shared != isShared(r.pool):
		return p, fmt.Errorf("MP server %q listed a different pool (adapter %.80q, shared %t)",
			r.lister.ID, p.Adapter, p.Shared)
	case token != "" && p.Next == token:
		return p, fmt.Errorf("MP server %q returned the same page token twice", r.lister.ID)
	}
	if token == "" {
		r.names = r.repairer.spellings.Resolver(r.dir, r.pool, r.lister.ID)
	}
	for i, k := range p.Entries {
		if !isValidObject(k) {
			return p, fmt.Errorf("MP server %q listed an invalid key (hash %.16x, model %.80q, rank %d, %d bytes)",
				r.lister.ID, k.Hash, k.Model, k.Rank, k.Size)
		}
		p.Entries[i].Key = r.names.Resolve(k.Key)
	}
	return p, nil
}

// isValidObject reports whether a listed object fits the limits of the index.
func isValidObject(o client.Object) bool {
	hashFits := len(o.Hash) >= 1 && len(o.Hash) <= chunks.MaxHash
	namesFit := len(o.Model) <= codec.MaxName && len(o.Salt) <= codec.MaxName
	return hashFits && namesFit && min(o.Size, o.Rank, o.Group) >= 0 && o.Tags.Valid()
}

// reconcile adds the listed keys, and then removes the indexed keys that no listing had.
//
// A server that has not reported the location of its bucket may use a different bucket than the lister. If the listing
// lacks a key that such a server has stored, that server is listed too before anything is removed.
func (r *poolRepair) reconcile(ctx context.Context) error {
	for {
		if err := r.addListedKeys(ctx); err != nil {
			return err
		}
		var writer string
		r.forEachUnlisted(func(key chunks.Key) { writer = cmp.Or(writer, r.unlistedWriterOf(key)) })
		if writer == "" {
			break
		}
		var mounts bool
		r.lister, mounts = r.dir.MountingServer(writer, r.pool)
		if !mounts {
			return fmt.Errorf("the listing lacks keys of MP server %q, which may use another bucket", writer)
		}
	}

	var err error
	r.forEachUnlisted(func(key chunks.Key) {
		if err == nil {
			key.Hash = bytes.Clone(key.Hash)
			err = r.queueCorrection(ctx, directory.Remove, key, 0)
		}
	})
	return errors.Join(err, r.flush(ctx, directory.Remove))
}

// forEachUnlisted visits the indexed keys that were neither listed nor changed by an event during the repair. A key's
// hash is valid only until visit returns. It must not be called during a listing.
func (r *poolRepair) forEachUnlisted(visit func(chunks.Key)) {
	r.dir.Chunks().Walk(r.pool.Holder(), func(key chunks.Key) {
		_, isListed := slices.BinarySearch(r.listed, r.fingerprint(key))
		if !isListed && !r.dir.ChangedDuringRepair(key.Hash) {
			visit(key)
		}
	})
}

// unlistedWriterOf returns the ID of the server that has stored a key in the pool, if the directory still tracks that
// server and its bucket may not have been listed yet. Otherwise it returns "".
func (r *poolRepair) unlistedWriterOf(key chunks.Key) string {
	var entry chunks.Entry
	r.dir.Chunks().Find(key, &entry)
	for _, p := range r.bucketCopies(entry) {
		writer := p.Instance
		listed := r.hasListedBucketOf(writer)
		if directory.PoolOf(&p.Holder) == r.pool && r.dir.IsTracked(writer) && !listed {
			return writer
		}
	}
	return ""
}

// hasListedBucketOf reports whether a complete listing is known to have covered the bucket of a server of the pool.
func (r *poolRepair) hasListedBucketOf(serverID string) bool {
	hasLocation := func(id string) bool { return pools.Record(r.dir, id, r.pool).Location != "" }
	return slices.ContainsFunc(r.listedBy, func(lister directory.Server) bool {
		if lister.ID == serverID {
			return true
		}
		// Servers that report different locations are put into different pools, so these two have the same bucket.
		return hasLocation(lister.ID) && hasLocation(serverID)
	})
}

// bucketCopies returns a key's copies in all L2 pools that have the same adapter type as this one. It reuses the
// entry's memory.
func (r *poolRepair) bucketCopies(entry chunks.Entry) []chunks.Placement {
	return slices.DeleteFunc(entry.Placements, func(p chunks.Placement) bool {
		return p.Tier != chunks.L2 || topology.Type(p.Backend) != r.adapterType()
	})
}

// mayBeSameBucket reports whether a copy in another pool may really be in the bucket that is being listed. That happens
// if servers use one bucket without declaring it as shared.
func (r *poolRepair) mayBeSameBucket(p chunks.Placement) bool {
	own := r.stores.Record(r.pool)
	other := r.stores.Record(directory.PoolOf(&p.Holder))
	if own.Shared && other.Shared {
		return false // Shared pools are separate only if their stores differ.
	}
	if own.Location == other.Location {
		return true
	}
	isLocationUnknown := own.Location == "" || other.Location == ""
	return !own.Shared && isLocationUnknown
}

// addListedKeys reads the whole listing of the lister, and commits the keys that the index lacks.
func (r *poolRepair) addListedKeys(ctx context.Context) error {
	if isShared(r.pool) {
		r.template.Server = r.lister.ID
	}
	r.stores = pools.NewComparer(r.dir)
	for token := ""; ; {
		page, err := r.listPage(ctx, token, pageSize)
		if err != nil {
			return err
		}
		if err := r.addPage(ctx, page); err != nil {
			return err
		}
		if len(r.listed) > maxListedKeys {
			return fmt.Errorf("the pool exceeds the repair limit of %d keys", maxListedKeys)
		}
		token = page.Next
		if token == "" {
			break
		}
		if !backoff.Sleep(ctx, pageDelay) {
			return ctx.Err()
		}
	}
	r.listedBy = append(r.listedBy, r.lister)
	slices.Sort(r.listed)
	r.listed = slices.Compact(r.listed)
	return r.flush(ctx, directory.Add)
}

// addPage records the keys of one page, and queues those that the index lacks.
func (r *poolRepair) addPage(ctx context.Context, page client.Page) error {
	table := r.dir.Chunks()
	var indexed chunks.Entry
	for _, object := range page.Entries {
		r.listed = append(r.listed, r.fingerprint(object.Key))
		indexed.Placements = indexed.Placements[:0]
		if r.pool.Has(table, object.Key, &indexed) {
			continue
		}
		family, _ := object.Family()
		otherCopies := r.bucketCopies(indexed)
		switch {
		case !r.dir.AdmitFamily(&family, 1):
			r.rejectedKeys++
		case slices.ContainsFunc(otherCopies, r.mayBeSameBucket):
			r.keysInOtherPools++
		default:
			if !r.pendingElsewhere && len(otherCopies) > 0 {
				r.pendingElsewhere = true
			}
			if err := r.queueCorrection(ctx, directory.Add, object.Key, object.Size); err != nil {
				return err
			}
		}
	}
	return nil
}

// fingerprint returns a 64-bit hash of a key that is valid within this repair. A rare collision keeps a key indexed.
func (r *poolRepair) fingerprint(key chunks.Key) uint64 {
	return maphash.Comparable(r.seed, key.Name())
}

// queueCorrection adds a key to the pending entry, and commits that when it is full. All pending keys must have the
// same step.
func (r *poolRepair) queueCorrection(ctx context.Context, step directory.RepairStep, key chunks.Key, size int64) error {
	r.pending.Add(key, size)
	if !r.pending.Full() {
		return nil
	}
	return r.flush(ctx, step)
}

// flush commits the pending keys, and discards them even if that fails. It calls confirmRemoval before a removal.
func (r *poolRepair) flush(ctx context.Context, step directory.RepairStep) error {
	if r.pending.Empty() {
		return nil
	}
	entry := r.template
	keys := r.pending.Take()
	entry.Step = step
	entry.Families = keys.Families
	entry.Runs = keys.Runs
	if step == directory.Remove {
		if err := r.confirmRemoval(ctx); err != nil {
			return err
		}
	} else if r.pendingElsewhere {
		// The state machine adds keys that another pool has only if the entry is flagged as a scan. Such an entry
		// needs the time at which each object was written, which a listing does not provide.
		entry.Scan = true
		r.pendingElsewhere = false
		entry.Now = r.repairer.opts.Clock.Now().UnixMilli()
		entry.WrittenAt = slices.Repeat([]int64{entry.Now}, len(entry.Runs))
	}
	result, err := r.repairer.commitPoolStep(ctx, entry)
	r.correctedKeys += result.Corrected
	if err == nil && !result.Active {
		return errRepairAborted
	}
	return err
}
