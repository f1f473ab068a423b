package heal

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// pageSize is the number of keys that an L2 repair requests per page when it reads the keys of a storage pool from
	// an MP server. It is LMCache's maximum.
	pageSize = 5000
	// maxListedKeys is the number of keys, summed over the MP servers that are read, above which the repair of an L2
	// pool's index fails. The repair keeps 8 bytes per key in memory.
	maxListedKeys = 32 << 20
)

// errRepairAborted means that the state machine no longer accepts the entries of an L2 pool repair: a newer repair has
// begun, the pool no longer needs a repair, or too many keys have changed through cache events since the repair began.
var errRepairAborted = errors.New("the repair was aborted by a newer repair or by too many concurrent cache events")

// poolRepair is the state of one attempt to make the index of an L2 pool match the keys that MP servers report to be in
// the pool. A pool is the storage behind an L2 adapter, either private to one MP server or shared by several.
type poolRepair struct {
	// Healer provides the options and commits the log entries.
	*Healer
	// Repair names the L2 pool, and identifies this repair in the log by Raft term and number. It is the template of
	// the repair's log entries. Its Step and keys are not used.
	directory.Repair
	// lister is the MP server from which the keys of the L2 pool are currently being read.
	lister directory.Server
	// listedBy holds the MP servers that have returned their complete list of the L2 pool's keys to this repair. Each
	// element has the registration that the server had when it was selected.
	listedBy []directory.Server

	// seed is the seed of the 64-bit hash by which the repair remembers the L2 keys that servers have returned.
	seed maphash.Seed
	// listed holds the 64-bit hash (see fingerprint) of each key that an MP server has reported to be in the L2 pool
	// during this repair. It is sorted after each server's last page, and may contain duplicates.
	listed []uint64
	// pending holds the keys that the next log entry will add to the index of the L2 pool or remove from it.
	pending keyBatch

	// correctedKeys counts the keys that the committed entries have added to the index of the L2 pool or removed from
	// it.
	correctedKeys int64
	// keysInOtherPools counts the keys that an MP server reported to be in this L2 pool, but that the index has only in
	// another pool of the same backend. They are not added, and they cause the pool to be marked as unlistable
	// (impossible to repair).
	keysInOtherPools int
	// rejectedKeys counts the keys that an MP server reported to be in the L2 pool, but whose tags the directory does
	// not accept at present. They are not added, and they make the repair fail.
	rejectedKeys int
}

// repairPool makes the index of the L2 pool id.Pool match the keys that the pool really holds, and marks the index as
// complete. id identifies the repair in the log, and lister is the first MP server from which the keys are read. A pool
// is the storage behind an L2 adapter, either private to one MP server or shared by several.
//
// If lister cannot enumerate the whole pool, or if a server returns keys that the index has only in another pool,
// repairPool marks the pool as unlistable (impossible to repair) instead, and returns nil. It returns an error if a
// request or a log entry fails, if the directory rejects a key's tags, or if the repair is aborted. The index then
// stays incomplete, and the corrections that were already committed remain.
func (h *Healer) repairPool(ctx context.Context, id directory.Repair, lister directory.Server) error {
	r := &poolRepair{Healer: h, Repair: id, lister: lister, seed: maphash.MakeSeed()}
	listable, err := r.isListable(ctx)
	if err != nil {
		return err
	}
	if !listable {
		return r.commitStep(ctx, directory.Unlistable)
	}

	started := time.Now()
	r.Bits = directory.FilterBits(h.pools.Chunks().Keys())
	if err := r.commitStep(ctx, directory.Begin); err != nil {
		return err
	}
	err = r.reconcile(ctx)
	if err == nil && r.rejectedKeys > 0 {
		err = fmt.Errorf("%d listed keys have tags that the directory cannot accept at present", r.rejectedKeys)
	}
	if err == nil && h.pools.RepairState().Listing.Changed < 0 {
		err = errRepairAborted
	}
	if err != nil {
		if abandonErr := r.commitStep(ctx, directory.Abandon); abandonErr != nil {
			h.opts.Logger.Debug("cannot record that a repair of the index for an L2 pool was abandoned; "+
				"the next repair will start over",
				"error", abandonErr)
		}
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
		"instance", r.Instance,
		"backend", r.Backend,
		"listed_by", r.listerIDs(),
		"keys_listed", len(r.listed),
		"keys_corrected", r.correctedKeys,
		"keys_in_other_pools", r.keysInOtherPools,
		"took", time.Since(started).Round(time.Millisecond))
	return nil
}

// listerIDs returns the IDs of the MP servers that have returned their complete list of the L2 pool's keys to this
// repair.
func (r *poolRepair) listerIDs() []string {
	ids := make([]string, len(r.listedBy))
	for i, server := range r.listedBy {
		ids[i] = server.ID
	}
	return ids
}

// confirmRemoval returns an error unless it is safe to remove from the index of an L2 pool the keys that no MP server
// returned when this repair requested the pool's contents. It applies both to shared pools and to pools that are
// private to one server. It removes nothing itself.
//
// It commits a barrier (a log entry without effect) to confirm that this replica is the leader. It then checks that
// each server in listedBy, the servers that returned the pool's contents, still uses the pool under the same
// registration. A server that has re-registered may have changed its storage, and its old address may have belonged to
// another server.
//
// A pause of the leader after this check is harmless: the removal is a log entry, which a deposed leader cannot commit.
func (r *poolRepair) confirmRemoval(ctx context.Context) error {
	if err := r.barrier.Wait(ctx); err != nil {
		return fmt.Errorf("cannot confirm that this replica is the leader: %w", err)
	}
	for _, lister := range r.listedBy {
		current, mounts := r.pools.MountingServer(lister.ID, r.Pool)
		if !mounts || current.Lease != lister.Lease {
			return fmt.Errorf("MP server %q left or re-registered during the repair, so no keys are removed", lister.ID)
		}
	}
	return nil
}

// commitStep commits a log entry for one step of this repair of an L2 pool's index. An Add or Remove step carries the
// keys in pending, empties pending even if the commit fails, and increases correctedKeys. It returns errRepairAborted
// if the state machine reports after a Begin, Add or Remove step that the repair is no longer active, for example
// because a newer repair has begun.
func (r *poolRepair) commitStep(ctx context.Context, step directory.RepairStep) error {
	entry := r.Repair
	entry.Step = step
	corrects := step == directory.Add || step == directory.Remove
	if corrects {
		keys := r.pending.take()
		entry.Families = keys.Families
		entry.Runs = keys.Runs
	}
	result, err := r.commitPoolStep(ctx, entry)
	r.correctedKeys += result.Corrected
	if err == nil && !result.Active && (corrects || step == directory.Begin) {
		return errRepairAborted
	}
	return err
}

// isListable reports whether the MP server r.lister can enumerate all keys of the L2 pool under repair. The server
// cannot if it has several adapters (storage connectors) of the pool's type, or if the adapter does not support listing
// keys. isListable requests the server's adapters and a page with one key, and tolerates a server that rejects the
// first request. If it returns an error, the boolean has no meaning.
func (r *poolRepair) isListable(ctx context.Context) (bool, error) {
	requestCtx, cancel := context.WithTimeout(ctx, servers.DefaultDeadline)
	defer cancel()
	types, err := r.opts.Servers.Adapters(requestCtx, r.lister)
	if err != nil && !servers.Refuses(err, "") { // Older servers do not have this endpoint.
		return false, fmt.Errorf("cannot get the L2 adapters of MP server %q: %w", r.lister.ID, err)
	}
	adapters := 0
	for _, adapterType := range types {
		if adapterType == r.Backend {
			adapters++
		}
	}
	if adapters > 1 { // A listing covers only the first adapter of a type.
		return false, nil
	}
	_, err = r.listPage(ctx, r.lister, "", 1) // This fails if the server no longer has the adapter.
	if servers.Refuses(err, "does not support listing") {
		return false, nil
	}
	return true, err
}

// listPage requests up to size keys of the L2 pool under repair from an MP server, with a timeout of
// servers.DefaultDeadline. token is "" for the first page, and otherwise the Next token of the previous page. It
// returns an error if the request fails, if the response is for another pool, if it repeats the token, or if it has an
// invalid key.
func (r *poolRepair) listPage(ctx context.Context, from directory.Server, token string,
	size int) (servers.Page, error) {
	ctx, cancel := context.WithTimeout(ctx, servers.DefaultDeadline)
	defer cancel()
	p, err := r.opts.Servers.List(ctx, from, r.Backend, token, size)
	switch {
	case err != nil:
		return p, fmt.Errorf("cannot list backend %q on MP server %q: %w", r.Backend, from.ID, err)
	case p.Adapter != r.Backend || p.Shared != (r.Instance == ""):
		return p, fmt.Errorf("MP server %q listed a different pool (adapter %.80q, shared %t)",
			from.ID, p.Adapter, p.Shared)
	case token != "" && p.Next == token:
		return p, fmt.Errorf("MP server %q returned the same page token twice", from.ID)
	}
	for _, k := range p.Entries {
		if len(k.Hash) < 1 || len(k.Hash) > chunks.MaxHash || max(len(k.Model), len(k.Salt)) > codec.MaxName ||
			min(k.Size, k.Rank, k.Group) < 0 || !k.Tags.Valid() {
			return p, fmt.Errorf("MP server %q listed an invalid key (hash %.16x, model %.80q, rank %d, %d bytes)",
				from.ID, k.Hash, k.Model, k.Rank, k.Size)
		}
	}
	return p, nil
}

// reconcile makes the index of an L2 pool match the keys that MP servers report to be in the pool. It reads all keys
// from r.lister, and adds those that the index lacks. For a shared pool, it repeats this with each further server that
// seems to use another storage bucket, and sets r.lister to that server. It then removes the indexed keys that no
// server returned and that no cache event changed during the repair. After an error before that last step, it removes
// nothing, but the committed additions remain.
func (r *poolRepair) reconcile(ctx context.Context) error {
	for {
		if err := r.addListedKeys(ctx); err != nil {
			return err
		}
		next, err := r.findOtherBucket(ctx)
		if err != nil {
			return err
		}
		if next == nil {
			break
		}
		r.lister = *next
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

// addListedKeys reads all keys of the L2 pool from the MP server r.lister, page by page with a pause of pageDelay, and
// commits those that the index lacks and can accept. It records the keys' hashes in listed. After the last page, it
// sorts listed and appends the server to listedBy. For a shared pool, it also sets r.Server, so that the log entries
// name the server. It fails if a request or a commit fails, if ctx ends, or if the repair has read more than
// maxListedKeys keys.
func (r *poolRepair) addListedKeys(ctx context.Context) error {
	if r.Instance == "" {
		r.Server = r.lister.ID
	}
	for token := ""; ; {
		page, err := r.listPage(ctx, r.lister, token, pageSize)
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
	return r.flush(ctx, directory.Add)
}

// addPage handles one page of the keys that an MP server reports to be in the L2 pool. It appends the hash of every key
// to listed. It queues the keys that the pool's index lacks for addition, and commits them whenever they fill a log
// entry. A missing key whose tags the directory rejects, or that the index has only in another pool, is counted in
// rejectedKeys or keysInOtherPools instead.
func (r *poolRepair) addPage(ctx context.Context, page servers.Page) error {
	table := r.pools.Chunks()
	var indexed chunks.Entry
	for _, object := range page.Entries {
		r.listed = append(r.listed, r.fingerprint(object.Key))
		if r.Has(table, object.Key, &indexed) {
			continue
		}
		family, _ := object.Family()
		switch {
		case !r.pools.AdmitFamily(&family, 1):
			r.rejectedKeys++
		case r.IndexedElsewhere(&indexed):
			r.keysInOtherPools++
		default:
			if err := r.queueCorrection(ctx, directory.Add, object.Key, object.Size); err != nil {
				return err
			}
		}
	}
	return nil
}

// fingerprint returns the 64-bit hash by which this repair remembers that an MP server reported a key to be in the L2
// pool. The hash is valid only within this repair.
func (r *poolRepair) fingerprint(key chunks.Key) uint64 {
	return maphash.Comparable(r.seed, key.Name())
}

// isListed reports whether an MP server returned a key when this repair read all keys of the L2 pool. It compares
// 64-bit hashes, so a false positive is possible. It must not be called between a server's first and last page, because
// the hashes in listed are unsorted then.
func (r *poolRepair) isListed(key chunks.Key) bool {
	_, found := slices.BinarySearch(r.listed, r.fingerprint(key))
	return found
}

// forEachUnlisted calls visit for each key that the repair should remove from the index of the L2 pool: an indexed key
// that no MP server returned when asked for the pool's contents, and whose chunk no cache event has stored or deleted
// during the repair. It returns the number of the pool's indexed keys and the number of visited keys. A key's hash is
// valid only until visit returns.
func (r *poolRepair) forEachUnlisted(visit func(chunks.Key)) (indexed, unlisted int) {
	r.pools.Chunks().Walk(r.Holder(), func(key chunks.Key) {
		indexed++
		if !r.isListed(key) && !r.pools.ChangedDuringRepair(key.Hash) {
			unlisted++
			visit(key)
		}
	})
	return indexed, unlisted
}

// queueCorrection queues a key in pending for addition to the index of the L2 pool, or for removal from it. Once the
// queued keys fill a log entry, it commits them with flush and returns flush's error. step is directory.Add or
// directory.Remove, and must be the same for all queued keys. size is the size in bytes of an added object.
func (r *poolRepair) queueCorrection(ctx context.Context, step directory.RepairStep, key chunks.Key, size int64) error {
	r.pending.add(key, size)
	if !r.pending.full() {
		return nil
	}
	return r.flush(ctx, step)
}

// flush commits the keys in pending, if there are any, as a log entry that adds them to the index of the L2 pool or
// removes them (step is directory.Add or directory.Remove). Before a removal, it confirms that this replica is the
// leader, and that the MP servers that returned the pool's contents still use the pool under the same registration. If
// that check fails, it commits no removal and returns the error. pending is empty afterwards in every case.
func (r *poolRepair) flush(ctx context.Context, step directory.RepairStep) error {
	if r.pending.empty() {
		return nil
	}
	if step == directory.Remove {
		if err := r.confirmRemoval(ctx); err != nil {
			r.pending = keyBatch{}
			return err
		}
	}
	return r.commitStep(ctx, step)
}
