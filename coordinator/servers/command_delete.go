package servers

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2adapter"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// writerTimeout returns the time per request that a delete allows the server that wrote a shared copy. It is short,
// because that server is not the command's target, and may hang. A remote store can take a round trip for each key.
func writerTimeout(keys int) time.Duration {
	return min(5*time.Second+time.Duration(keys)*50*time.Millisecond, client.DefaultDeadline)
}

var errWriterHangs = errors.New("request not sent: an earlier one to this server timed out")

// Removed is the result of a delete command.
type Removed struct {
	// Chunks is the number of chunks in the prompt.
	Chunks int64 `json:"requested"`
	// Deleted is the number of keys that were deleted.
	Deleted int64 `json:"affected"`
	// Skipped is the number of keys that were kept because they are pinned or locked.
	Skipped int64 `json:"skipped"`
}

// Selection holds the keys of one model, tenant and set of tags that a delete command applies to.
type Selection struct {
	// Keys are the keys to delete.
	Keys []chunks.Key
	// Unlisted are keys of other variants that an incomplete index may lack. They are deleted too, but not counted.
	Unlisted []chunks.Key
	// MayLackVariants is true if the index is incomplete, so that the server may hold variants that it does not know.
	MayLackVariants bool
	// Prompt holds the keys of the whole prompt with the request's own tags, or nil if Keys does.
	Prompt []chunks.Key
	// Chunks is the prompt's number of chunks, and Pinned the number of keys that were left out because of pins.
	Chunks, Pinned int64
	// World is the world size of the keys. The default is that of the request's prompt.
	World int
}

// Merge returns the keys and the counts of all selections of a command.
func Merge(selections []Selection) (all Selection) {
	for _, s := range selections {
		all.Keys = append(all.Keys, s.Keys...)
		all.Unlisted = append(all.Unlisted, s.Unlisted...)
		all.MayLackVariants = all.MayLackVariants || s.MayLackVariants
		all.Chunks = s.Chunks
		all.Pinned += s.Pinned
	}
	return all
}

// Delete deletes the selected keys of the request's prompt on its server.
//
// A delete that includes L2 also skips keys that are pinned by the time that a request is sent. With
// Force, it deletes them and removes their pins.
//
// Errors: *UnknownServerError, and those of lifecycle.Runner.Do.
func (c *Commander) Delete(ctx context.Context, r Request, selections ...Selection) (Removed, error) {
	selection := Merge(selections)
	job := r.operation()
	pins := pinnedPrompt{byKeys: len(r.Named) > 0}
	deleted := map[chunks.Name]bool{}
	if r.Force {
		pins.digest = directory.DigestPrompt(r.Prompt.Tokens)
		for _, key := range selection.Keys {
			deleted[key.Name()] = true
		}
	}
	r.Prompt.Tokens = nil
	send := func(ctx context.Context, server directory.Server, w *warnings) (Removed, int64, error) {
		// For L2, LMCache also counts the keys that did not exist, so only the index can tell.
		seemsAbsent := r.Tier != "l1" && !isAnyListed(c.opts.Directory, r, selection.Keys)
		pinRevision := c.opts.Directory.PinRevision() // A forced delete leaves later pins alone.
		result, err := c.executeDelete(ctx, r, server, selection.Keys, w)
		if err == nil && len(selection.Unlisted) > 0 {
			_, err = c.executeDelete(ctx, r, server, selection.Unlisted, new(warnings))
		}
		for i := 0; i < len(selections) && err == nil && r.Force && r.Tier != "l1"; i++ {
			pins.worldSize = cmp.Or(selections[i].World, int(r.Prompt.WorldSize))
			if err = c.releasePins(ctx, pins, selections[i], deleted, pinRevision); err != nil {
				err = fmt.Errorf("%d keys deleted, but some are still pinned: %w", result.Deleted, err)
			}
		}
		if err == nil && result.Deleted == 0 {
			w.addf("delete did nothing: MP server %q holds no chunk of the prompt that it may delete", r.Server)
		} else if err == nil && seemsAbsent {
			w.addf("delete probably did nothing: the index listed none of these chunks for MP server %q", r.Server)
		}
		if err == nil && selection.MayLackVariants {
			w.addf("the index of MP server %q is incomplete, so the prompt may remain for earlier weights or "+
				"settings of the model; a verified purge removes those too", r.Server)
		}
		skipped := selection.Pinned + result.Skipped
		return Removed{Chunks: selection.Chunks, Deleted: result.Deleted, Skipped: skipped}, result.Deleted, err
	}
	return runCommand(ctx, c, job, "delete to", send)
}

// isAnyListed reports whether the index lists a copy that a delete from L2, or from all tiers, would remove.
func isAnyListed(d *directory.Directory, r Request, keys []chunks.Key) bool {
	isAffected := func(p chunks.Placement) bool {
		_, mounts := d.MountingServer(r.Server, directory.PoolOf(&p.Holder))
		return (p.Instance == r.Server || mounts) && (p.Tier == chunks.L2 || r.Tier != "l2")
	}
	var entry chunks.Entry
	return slices.ContainsFunc(keys, func(key chunks.Key) bool {
		return d.Chunks().Find(key, &entry) && slices.ContainsFunc(entry.Placements, isAffected)
	})
}

// executeDelete deletes keys on the command's server, with separate requests for each L2 adapter, and returns the
// totals. A copy in a shared pool is first deleted through the server that stored it. Afterwards it removes from the
// directory the copies whose deletion no server will report.
func (c *Commander) executeDelete(ctx context.Context, r Request, server directory.Server,
	keys []chunks.Key, w *warnings) (client.Deleted, error) {
	var copies l2Copies
	if r.Tier != "l1" {
		copies = findL2Copies(c.opts.Directory, r.Server, keys)
	}
	protected := map[chunks.Name]bool{} // keys that were found to be pinned at the gate
	isProtected := func(key chunks.Key) bool {
		if !r.Force && r.Tier != "l1" && c.opts.Directory.Pinned(key) > 0 {
			protected[key.Name()] = true
		}
		return len(protected) > 0 && protected[key.Name()]
	}
	send := func(server directory.Server, d plan.Deletion) (client.Deleted, error) {
		if len(d.Keys) == 0 {
			return client.Deleted{}, nil
		}
		d.Force = &r.Force
		d.Keys = slices.Clone(d.Keys)
		deleteOn := c.deleteGated
		if server.ID != r.Server {
			deleteOn = c.deleteOnWriter
		}
		return deleteOn(ctx, server, func() (plan.Deletion, error) {
			d.Keys = slices.DeleteFunc(d.Keys, isProtected)
			return d, nil
		})
	}

	// In a shared pool, the server that stored a copy deletes it first; see l2adapter.Adapter. A failure is not
	// fatal, because the command's own server deletes the copy as well.
	var missed []string
	for writer, keys := range copies.byOtherWriter {
		other, registered := c.opts.Directory.Server(writer.Server)
		if !registered {
			continue
		}
		adapter := writer.Parameter(c.opts.Directory)
		if _, err := send(other, plan.Deletion{Keys: keys, Tier: "l2", Adapter: adapter}); err != nil {
			c.opts.Logger.Warn("cannot delete chunks from shared L2 storage through the MP server that wrote them; "+
				"that server may still consider the chunks stored",
				"server", writer.Server, "backend", writer.Backend, "keys", len(keys), "error", err)
			missed = append(missed, writer.Server)
		}
	}
	if len(missed) > 0 {
		w.addf("a server that wrote these chunks to shared storage did not confirm the delete, so it may still "+
			"consider them stored; check MP server %q", slices.Min(missed))
	}

	// A request reaches one L2 adapter, so each further adapter gets its own request.
	deletions := []plan.Deletion{{Keys: keys, Tier: r.Tier}}
	if adapters := c.opts.Directory.Adapters(r.Server); len(adapters) > 1 && r.Tier != "l1" {
		deletions[0].Adapter = adapters[0]
		for _, adapter := range adapters[1:] {
			deletions = append(deletions, plan.Deletion{Keys: copies.byBackend[adapter], Tier: "l2", Adapter: adapter})
		}
	}
	var total client.Deleted
	for _, deletion := range deletions {
		result, err := send(server, deletion)
		total.Deleted += result.Deleted
		total.Skipped += result.Skipped
		if err != nil {
			return total, err
		}
	}
	total.Skipped += int64(len(protected))

	for holder, keys := range copies.unreported {
		keys = slices.DeleteFunc(keys, func(key chunks.Key) bool { return protected[key.Name()] })
		if err := c.removePlacements(ctx, holder, keys); err != nil {
			return total, fmt.Errorf("%d keys deleted, but lookups may still return some: %w", total.Deleted, err)
		}
	}
	return total, nil
}

// deleteOnWriter is deleteGated for the server that wrote a shared copy. It skips a hung server, and limits each
// request to writerTimeout. The wait for a request slot does not count, because that server may merely be busy.
func (c *Commander) deleteOnWriter(ctx context.Context, writer directory.Server,
	choose func() (plan.Deletion, error)) (client.Deleted, error) {
	if c.hung.contains(writer.ID) {
		return client.Deleted{}, errWriterHangs
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	timeout := time.AfterFunc(client.DefaultDeadline, func() {
		c.hung.add(writer.ID)
		cancel()
	})
	defer timeout.Stop()
	return c.deleteGated(ctx, writer, func() (plan.Deletion, error) {
		if c.hung.contains(writer.ID) {
			return plan.Deletion{}, errWriterHangs
		}
		deletion, err := choose()
		timeout.Reset(writerTimeout(len(deletion.Keys)))
		return deletion, err
	})
}

// l2Copies groups the L2 copies that a delete command affects.
type l2Copies struct {
	// byBackend holds the keys in each L2 adapter of the command's server, by backend name.
	byBackend map[string][]chunks.Key
	// byOtherWriter holds the keys that other servers stored in a shared pool, by that server and adapter.
	byOtherWriter map[l2adapter.Adapter][]chunks.Key
	// unreported holds, by pool, the keys for whose deletion no server will send a cache event.
	unreported map[chunks.Holder][]chunks.Key
}

// findL2Copies looks up the L2 copies of keys in the pools that the server serverID mounts. It groups them by
// adapter, by the other server that stored them, and by whether their deletion will go unreported.
func findL2Copies(d *directory.Directory, serverID string, keys []chunks.Key) l2Copies {
	copies := l2Copies{
		byBackend:     map[string][]chunks.Key{},
		byOtherWriter: map[l2adapter.Adapter][]chunks.Key{},
		unreported:    map[chunks.Holder][]chunks.Key{},
	}
	canDelete := func(id string, pool directory.Pool) bool {
		_, mounts := d.MountingServer(id, pool)
		return mounts && pools.CanDelete(d, id, pool)
	}
	var entry chunks.Entry
	for _, key := range keys {
		if !d.Chunks().Find(key, &entry) {
			continue
		}
		for _, placement := range entry.Placements {
			pool := directory.PoolOf(&placement.Holder)
			if placement.Tier != chunks.L2 || !canDelete(serverID, pool) {
				continue
			}
			adapterType := topology.Type(placement.Backend)
			copies.byBackend[adapterType] = append(copies.byBackend[adapterType], key)

			deleter := serverID
			if placement.Instance != serverID && canDelete(placement.Instance, pool) {
				deleter = placement.Instance
				writer := l2adapter.Adapter{Server: deleter, Backend: placement.Backend}
				copies.byOtherWriter[writer] = append(copies.byOtherWriter[writer], key)
			}
			if l2adapter.DeletesWithoutReport(d, deleter, &placement) {
				copies.unreported[pool.Holder()] = append(copies.unreported[pool.Holder()], key)
			}
		}
	}
	return copies
}
