package diskscan

import (
	"cmp"
	"errors"
	"fmt"
)

// This file decides whether a directory is the server's. A scan has three outcomes: it rejects the directory, it
// confirms it, or it finds no evidence either way. In the last case the pool does not count as scanned, and a sidecar
// corrects the index only if that is harmless.

// ErrWrongDirectory means that the directory does not seem to be the server's. Nothing was changed.
var ErrWrongDirectory = errors.New("this does not look like the server's directory")

// ErrUnknownLayout means that the server seems to name or arrange its files in a new way. Nothing was changed.
var ErrUnknownLayout = errors.New("this release does not recognize the layout of the server's files")

// tally counts indexed keys, and how many of them have a file.
type tally struct{ keys, present int64 }

func (t *tally) add(present bool) {
	t.keys++
	if present {
		t.present++
	}
}

// hasMost reports whether more than half of the keys have a file.
func (t tally) hasMost() bool { return 2*t.present > t.keys }

// MinProof is the number of a server's files that identify its directory. Fewer could be a popular prompt.
const MinProof = 8

// isProof reports whether the keys identify the directory: nearly all have a file, and at least MinProof do.
func (t tally) isProof() bool { return t.lacksFew() && t.present >= MinProof }

// lacksFew reports whether at most a tenth of the keys has no file. It is true without keys, so it is no evidence.
func (t tally) lacksFew() bool { return 10*t.present >= 9*t.keys }

// lacksNearlyAll reports whether less than a tenth of the keys has a file.
func (t tally) lacksNearlyAll() bool { return 10*t.present < t.keys }

// lacksAll reports whether there are keys, and none of them has a file.
func (t tally) lacksAll() bool { return t.keys > 0 && t.present == 0 }

// check returns an error if the directory looks wrong. The first rule that applies decides. The best evidence is what
// the server's running process has stored (c.current), because its disk may have been emptied before it started.
func (c *comparison) check() error {
	instance := c.Instance
	wrong := func(format string, args ...any) error {
		return fmt.Errorf("%w: %s", ErrWrongDirectory, fmt.Sprintf(format, args...))
	}
	unknownLayout := fmt.Errorf("%w, such as %q", ErrUnknownLayout, c.others.unknownFile)

	noChunks := len(c.files) == 0 && c.current.present == 0
	hasUnusableChunks := c.others.Empty+c.others.Unparsable != 0
	mayBeNewDisk := c.location.hasBasePath() || c.wasConfirmed
	// An operator's scan accepts a directory that has nearly all the other indexed files. A sidecar never does.
	mayLackCurrent := !c.unattended && c.indexed.lacksFew()

	switch {
	// These two faults outweigh any evidence for the directory.
	case c.location == SameDirectory && c.hasUnknownLayout():
		return unknownLayout
	case c.location == OtherDirectory && !c.newest.lacksFew():
		return wrong("the base_path of %s is %s, and has newer files", instance, c.target.BasePath)

	// Evidence for the directory.
	case c.current.hasMost(), c.location == SameDirectory && len(c.files) > 0:
		return nil
	case c.location == SameDirectory && c.unattended && c.hasConfirmedID():
		return nil // The directory is empty, but an empty mount point would have another ID.
	case c.location.hasBasePath() && c.hasMostlyNewFiles():
		return nil // The directory was emptied while the server ran, and the server has written to it since.

	// Evidence against it.
	case noChunks && c.others.chunksIn != "" && c.location != SameDirectory:
		return wrong("its chunk files are in the subdirectory %q", c.others.chunksIn)
	case c.indexed.lacksNearlyAll():
		return wrong("it has %d of the %d files that are indexed for %s", c.indexed.present, c.indexed.keys, instance)
	case c.current.lacksAll() && !mayLackCurrent:
		return wrong("it has none of the files that %s has stored since it started", instance)
	case c.location == OtherDirectory:
		return wrong("the base_path of %s is %s", instance, c.target.BasePath)
	case noChunks && !hasUnusableChunks && !mayBeNewDisk:
		return wrong("it has no chunk files, and the index lists none for %s", instance)
	case c.hasUnknownLayout():
		return unknownLayout
	}
	return nil
}

// recent returns the tally of the keys that the server's running process has stored. If there are none, it returns that
// of all the keys that the server has reported.
func (c *comparison) recent() tally { return cmp.Or(c.current, c.own) }

// hasUnknownLayout reports whether the server's latest chunks have no files under their usual names, while enough
// other files could hold them. Removing their keys from the index would put them beyond the reach of the limit.
func (c *comparison) hasUnknownLayout() bool {
	recent := c.recent()
	missing := recent.keys - recent.present - c.others.Empty
	lacksLatest := recent.present == 0 || c.newest.lacksAll()
	hasEnoughUnknown := 2*c.others.unknown >= missing // at least half as many as are missing
	mayBeChunks := c.others.hasKeyNames || c.others.unknown >= MinProof
	mayHoldThem := hasEnoughUnknown && mayBeChunks
	return missing > 0 && lacksLatest && mayHoldThem
}

// hasConfirmedID reports whether an earlier scan has confirmed the directory's store ID.
func (c *comparison) hasConfirmedID() bool {
	return c.store.ID != "" && c.store.ID == c.target.ConfirmedID
}

// isConfirmed reports whether there is evidence that the directory is the server's. The keys that scans have added do
// not count, because they may have come from this directory.
func (c *comparison) isConfirmed() bool {
	if c.location == SameDirectory {
		return true
	}
	if c.unattended {
		return c.isConfirmedForSidecar()
	}
	hasFilesAtPath := c.location == SamePath && len(c.files) > 0
	return hasFilesAtPath || c.wasConfirmed || c.current.hasMost() || c.reported.hasMost()
}

// isConfirmedForSidecar is the stricter rule for a sidecar. Purges trust it without anyone having checked its mount, so
// it needs the server's own files: neither an equal path nor the files of the pool's other servers rule out another
// volume.
func (c *comparison) isConfirmedForSidecar() bool {
	recent := c.recent()
	switch {
	case c.location == OtherDirectory:
		return false
	case c.current.present == c.current.keys && c.current.isProof():
		return true
	case c.newest.keys > 0 && !c.newest.hasMost(): // It may be an outdated copy.
		return false
	case c.wasConfirmed && (recent.keys == 0 || recent.hasMost()): // Nothing contradicts the earlier confirmation.
		return true
	}

	hasEarlierFiles := c.own.isProof() && c.current.lacksFew()
	hasRefilled := c.location == SamePath && c.hasMostlyNewFiles() && c.current.present >= MinProof
	wasEmptied := hasRefilled && (c.hasSingleServer() || c.newest.isProof())
	return c.current.isProof() || hasEarlierFiles || wasEmptied
}

// isServersStore reports whether the directory's ID may be recorded as confirmed. For a private pool, an equal path is
// not enough, because a scan with the wrong server ID would then record that two servers share a disk.
func (c *comparison) isServersStore() bool {
	switch {
	case c.location == SameDirectory:
		return true
	case c.check() != nil, !c.isConfirmed():
		return false
	}
	hasNewest := c.newest.keys > 0 && c.newest.lacksFew()
	return c.unattended || c.target.Shared || c.wasConfirmed || c.current.isProof() || hasNewest
}

// isRefuted reports whether the server is known to write elsewhere. Unlike check, it ignores the pool's other keys,
// which say nothing about a server that has just joined with another store.
func (c *comparison) isRefuted() bool {
	isParent := len(c.files) == 0 && c.others.chunksIn != ""
	lacksWrites := c.current.keys > 0 && !c.current.hasMost() && !c.newest.hasMost()
	return c.location == OtherDirectory || isParent || lacksWrites
}

// isHarmless reports whether a sidecar may correct the index without a confirmation: no other server is affected, and
// it would remove none of the reported keys that could show a wrong mount.
func (c *comparison) isHarmless() bool {
	return c.hasSingleServer() && c.reported.present == c.reported.keys && c.location != OtherDirectory
}

// hasSingleServer reports whether at most one server mounts the pool.
func (c *comparison) hasSingleServer() bool { return c.target.Servers < 2 }

// hasMostlyNewFiles reports whether the directory looks like a disk that was emptied while the server ran: the running
// process has stored most of its files. In a shared pool, the other servers' files count too.
func (c *comparison) hasMostlyNewFiles() bool {
	known := c.current.present
	if c.target.Shared {
		known = max(known, c.reported.present)
	}
	return c.current.present > 0 && 2*known > int64(len(c.files))
}
