package heal

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	pageSize = 5000 // LMCache's limit
	// maxListed bounds the memory for a listing: 8 bytes a key.
	maxListed = 32 << 20
	// entrySize is about how many bytes an entry has at most, and keyCost what a key takes of
	// them beside its names.
	entrySize = 256 << 10
	keyCost   = 128
)

// errEnded means that the state no longer accepts this repair: a newer repair has begun, the pool needs
// none any more, or too many keys have changed since the listing began.
var errEnded = errors.New("the repair was aborted by a newer repair or by too many concurrent cache events")

// repair compares a pool with what one of its servers lists.
type repair struct {
	*Healer
	directory.Repair // its Step and keys are those of the next entry
	from             directory.Server
	seed             maphash.Seed
	listed           []uint64     // sums of all keys
	keys             []chunks.Key // of the next entry
	sizes            []int64
	size             int // of that entry
	fixed            int64
	elsewhere        int      // keys that are known in another pool, and perhaps there only
	left             int      // keys that the log does not take now
	asked            []string // the servers that have listed all they have
	// listedBy holds the registrations of the servers in asked, as they were during their listings.
	listedBy []directory.Server
}

func (h *Healer) repair(ctx context.Context, of directory.Repair, from directory.Server) error {
	r := &repair{Healer: h, Repair: of, from: from, seed: maphash.MakeSeed()}
	if can, err := r.listable(ctx); err != nil || !can {
		if err == nil {
			err = r.step(ctx, directory.Unlistable)
		}
		return err
	}
	began := time.Now()
	r.Bits = directory.FilterBits(h.opts.Directory.Chunks().Keys())
	if err := r.step(ctx, directory.Begin); err != nil {
		return err
	}
	err := r.compare(ctx)
	if err == nil && r.left > 0 {
		err = fmt.Errorf("%d listed keys have tags that the directory cannot accept at present", r.left)
	}
	if err == nil && h.opts.Directory.Healing().Listing.Changed < 0 {
		err = errEnded
	}
	if err != nil {
		if end := r.step(ctx, directory.Abandon); end != nil {
			h.opts.Logger.Debug("cannot record that a repair of the index for an L2 pool was abandoned; "+
				"the next repair will start over",
				"error", end)
		}
		return err
	}
	steps := []directory.Step{directory.Complete}
	if r.elsewhere > 0 { // whether this server has them, too, stays unknown
		steps = []directory.Step{directory.Unlistable, directory.Abandon}
	}
	for _, s := range steps {
		if err := r.step(ctx, s); err != nil {
			return err
		}
	}
	h.opts.Logger.Info("reconciled the index with the contents of an L2 storage pool",
		"instance", r.Instance,
		"backend", r.Backend,
		"listed_by", r.asked,
		"keys_listed", len(r.listed),
		"keys_corrected", r.fixed,
		"keys_in_other_pools", r.elsewhere,
		"took", time.Since(began).Round(time.Millisecond))
	return nil
}

// confirmRemoval is the gate before placements are removed. It confirms that this replica is the leader,
// and that every listing came from a registration that is still current. A server that has re-registered
// since may have changed its storage, and its old address may have belonged to another server.
//
// A pause needs no check here, unlike before a request to a server: the removal is a log entry, which a
// deposed leader cannot commit.
func (r *repair) confirmRemoval(ctx context.Context) error {
	if err := r.barrier.Wait(ctx); err != nil {
		return fmt.Errorf("cannot confirm that this replica is the leader: %w", err)
	}
	for _, lister := range r.listedBy {
		current, mounts := r.opts.Directory.Mounts(lister.ID, r.Pool)
		if !mounts || current.Lease != lister.Lease {
			return fmt.Errorf("MP server %q left or re-registered during the repair, so no keys are removed", lister.ID)
		}
	}
	return nil
}

// step puts a step into the log, with the keys that are to be corrected by it. It fails if the repair has ended.
func (r *repair) step(ctx context.Context, s directory.Step) error {
	e, corrects := r.Repair, s == directory.Add || s == directory.Remove
	if e.Step = s; corrects {
		e.Families, e.Runs = coordinator.Runs(r.keys, r.sizes)
		r.keys, r.sizes, r.size = r.keys[:0], r.sizes[:0], 0
	}
	out, err := r.propose(ctx, e)
	r.fixed += out.Corrected
	if err == nil && !out.Active && (corrects || s == directory.Begin) {
		return errEnded
	}
	return err
}

// listable asks whether the server can list the pool, and all of it.
func (r *repair) listable(ctx context.Context) (bool, error) {
	ask, cancel := context.WithTimeout(ctx, servers.DefaultDeadline)
	defer cancel()
	types, err := r.opts.Servers.Adapters(ask, r.from)
	if err != nil && !servers.Refuses(err, "") { // not every server can tell
		return false, fmt.Errorf("cannot get the L2 adapters of MP server %q: %w", r.from.ID, err)
	}
	same := 0
	for _, t := range types {
		if t == r.Backend {
			same++
		}
	}
	if same > 1 { // a listing has only the first one's keys
		return false, nil
	}
	_, err = r.page(ctx, r.from, "", 1) // an error if there is no such adapter any more
	if servers.Refuses(err, "does not support listing") {
		return false, nil
	}
	return true, err
}

// page returns a page, if it makes sense.
func (r *repair) page(ctx context.Context, from directory.Server, token string, size int) (servers.Page, error) {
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

// compare corrects the directory by all pages: of one server, and of those that have other buckets.
func (r *repair) compare(ctx context.Context) error {
	for more := &r.from; more != nil; {
		r.from = *more
		err := r.add(ctx)
		if err != nil {
			return err
		}
		if more, err = r.unlisted(ctx); err != nil {
			return err
		}
	}
	var err error
	r.missing(func(k chunks.Key) {
		if err == nil {
			k.Hash = bytes.Clone(k.Hash)
			err = r.correct(ctx, directory.Remove, k, 0)
		}
	})
	return errors.Join(err, r.flush(ctx, directory.Remove))
}

// add adds what a server lists.
func (r *repair) add(ctx context.Context) error {
	if r.Instance == "" {
		r.Server = r.from.ID
	}
	table := r.opts.Directory.Chunks()
	var found chunks.Entry
	for token := ""; ; {
		p, err := r.page(ctx, r.from, token, pageSize)
		if err != nil {
			return err
		}
		for _, k := range p.Entries {
			r.listed = append(r.listed, r.sum(k.Key))
			if r.Has(table, k.Key, &found) {
				continue
			}
			if f, _ := k.Family(); !r.opts.Directory.Takes(&f, 1) {
				r.left++
			} else if r.Elsewhere(&found) {
				r.elsewhere++
			} else if err := r.correct(ctx, directory.Add, k.Key, k.Size); err != nil {
				return err
			}
		}
		if len(r.listed) > maxListed {
			return fmt.Errorf("the pool exceeds the repair limit of %d keys", maxListed)
		}
		if token = p.Next; token == "" {
			break
		}
		if !backoff.For(ctx, pagePause) {
			return ctx.Err()
		}
	}
	r.asked = append(r.asked, r.from.ID)
	r.listedBy = append(r.listedBy, r.from)
	slices.Sort(r.listed)
	return r.flush(ctx, directory.Add)
}

func (r *repair) sum(k chunks.Key) uint64 { return maphash.Comparable(r.seed, k.Name()) }

// correct adds a key to the next entry.
func (r *repair) correct(ctx context.Context, s directory.Step, k chunks.Key, size int64) error {
	r.keys, r.sizes = append(r.keys, k), append(r.sizes, size)
	if r.size += keyCost + len(k.Model) + len(k.Salt) + len(k.Tags); r.size < entrySize {
		return nil
	}
	return r.flush(ctx, s)
}

// flush puts the keys into the log, if there are any.
func (r *repair) flush(ctx context.Context, s directory.Step) error {
	if len(r.keys) == 0 {
		return nil
	}
	if s == directory.Remove {
		if err := r.confirmRemoval(ctx); err != nil {
			r.keys, r.sizes, r.size = nil, nil, 0
			return err
		}
	}
	return r.step(ctx, s)
}
