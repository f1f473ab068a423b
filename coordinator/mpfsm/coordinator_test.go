package mpfsm

import (
	"bytes"
	"encoding/hex"
	"errors"
	"flag"
	"fmt"
	"io"
	"iter"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

var update = flag.Bool("update", false, "write the golden files anew")

var sampleServer = directory.Registration{
	ID: "mp-node-1", IP: "10.0.0.7", HTTPPort: 8080, Metadata: map[string]string{"rack": "r7", "gpu": "h100"},
	P2PURL: "tcp://10.0.0.7:7000", MQPort: 5555, RegistrationID: 0x1122334455667788, At: 1_760_000_000_000_000,
}

// sample is an encoded log entry, and the value that it must decode to.
type sample struct {
	name  string
	entry []byte
	want  any
}

var sampleReporters = []directory.Reporter{{Instance: "mp-node-3", Incarnation: 1_760_000_000,
	Next: directory.StreamPosition{Seq: 8}}}

// sampleID stands for a random 64-bit number, such as an idempotency key.
const sampleID = 0x1122334455667788

// samples has one entry of each type that exists in version 1.
var samples = []sample{
	{"register", EncodeRegister(sampleServer, 256), &register{Registration: sampleServer, chunkSize: 256}},
	{"deregister", EncodeDeregister("mp-node-1", sampleServer.RegistrationID, 9),
		&deregister{id: "mp-node-1", registrationID: sampleServer.RegistrationID, at: 9}},
	{"expire", EncodeExpire([]uint64{1, sampleID}, sampleReporters, 9),
		&expire{registrationIDs: []uint64{1, sampleID}, expired: sampleReporters, at: 9}},
	{"bind-chunk-size", EncodeBindChunkSize(256), &setChunkSize{size: 256}},
	{"events", oldEvents(1, sampleBatches(), samplePosition),
		&events{generation: 1, positions: []directory.Position{samplePosition}, batches: sampleDecoded()}},
	{"quota", EncodeQuota("tenant-a", 1<<30), &quota{Salt: "tenant-a", Bytes: 1 << 30}},
	{"default-quota", EncodeDefaultQuota(directory.NoQuota), &defaultQuota{bytes: directory.NoQuota}},
	{"pins", EncodePins(sampleID, samplePins, 1),
		&changeKeyPins{idempotencyKey: sampleID, change: 1, families: sampleLost.families, runs: sampleLost.runs}},
	{"warm", EncodeCheckpointImport(sampleWarm()), &checkpointImport{sampleWarm()}},
	{"lost", EncodeLost(sampleBatches()[2].Holder, samplePins), &sampleLost},
	{"repair", EncodeRepair(sampleRepair), &repair{sampleRepair}},
	{"forget", EncodeForget("mp-node-1", 9), &forget{id: "mp-node-1", at: 9}},
}

// tagged returns the entries of version 2. Most of them are the samples with tags added to their keys.
func tagged() []sample {
	tags := chunks.NewTags(map[string]string{"revision": "8a72", "lora": "5b0c"})

	batches := sampleBatches()[2:]
	batches[0].Families[0].Tags = tags
	decodedBatches := sampleDecoded()[2:]
	decodedBatches[0].Families[0].Tags = tags
	eventsWith := func(batches []directory.Batch) *events {
		positions := []directory.Position{samplePosition}
		return &events{generation: 1, positions: positions, batches: batches, at: 1_760_000_000}
	}

	key := samplePins[0]
	key.Tags = tags
	importStep := sampleWarm()
	importStep.Batches = decodedBatches[1:]
	repairStep := sampleRepair
	repairStep.Families = slices.Clone(repairStep.Families)
	repairStep.Families[0].Tags = tags
	lost := sampleLost
	lost.families = slices.Clone(lost.families)
	lost.families[0].Tags = tags
	lease := directory.Lease{Until: 1_760_000_600, Renew: 600}

	return []sample{
		{"events", encodeEvents(eventsWith(batches)), eventsWith(decodedBatches)},
		{"pins", EncodePins(sampleID, []chunks.Key{key}, 1),
			&changeKeyPins{idempotencyKey: sampleID, change: 1, families: lost.families, runs: lost.runs}},
		{"warm", EncodeCheckpointImport(importStep), &checkpointImport{importStep}},
		{"lost", EncodeLost(lost.holder, []chunks.Key{key}), &lost},
		{"repair", EncodeRepair(repairStep), &repair{repairStep}},
		{"bind-chunk-size", EncodeChangeChunkSize(544, true), &setChunkSize{size: 544, change: true, force: true}},
		{"lease", EncodeLease(sampleID, samplePins, lease, 1<<30),
			&leaseKeys{idempotencyKey: sampleID, Lease: lease, maxTenantBytes: 1 << 30,
				families: sampleLost.families, runs: sampleLost.runs}},
		{"copying", EncodeCopyMark("mp-node-1", 7, "Warm1", sampleCopying),
			&setCopyMark{id: "mp-node-1", registrationID: 7, expectedEvent: "Warm1", CopyMark: sampleCopying}},
		{"guarded", WithIdempotencyKey(sampleID, EncodeQuota("tenant-a", 1<<30)),
			&guarded{key: sampleID, innerType: TypeQuota, inner: &quota{Salt: "tenant-a", Bytes: 1 << 30}}},
	}
}

var sampleRepair = directory.Repair{
	Term: 7, Number: 2, Backend: "s3", Step: directory.Add, Server: "mp-node-1",
	Families: []chunks.Family{sampleFamily}, Runs: []chunks.Run{{Ranks: 1, Size: 4096, Hashes: []byte("hash-001")}},
}

var (
	sampleCopying = directory.CopyMark{Event: "Drain1", Drain: true, Ended: true, Bytes: 1 << 30,
		Requests: 4, Window: 3600}
	samplePosition = directory.Position{Source: "lmcache-cache-events/3", Next: 1001}
	sampleFamily   = chunks.Family{Model: "m", Ranks: 0x08000800, Width: 8}
	samplePins     = []chunks.Key{{Hash: []byte("hash-001"), Model: "m", Salt: "tenant-a", Rank: 0x01000100}}
	sampleLost     = removeLostKeys{
		holder:   chunks.Holder{Instance: "mp-node-1", Tier: chunks.L2, Backend: "fs", Shared: true},
		families: []chunks.Family{{Model: "m", Salt: "tenant-a", Ranks: 0x01000100, Width: 8}},
		runs:     []chunks.Run{{Ranks: 1, Hashes: []byte("hash-001")}},
	}
)

// sampleWarm returns the first step of a checkpoint import.
func sampleWarm() directory.CheckpointImport {
	return directory.CheckpointImport{
		Source: directory.ImportSourcePrefix + "1122334455667788",
		Cursors: []directory.Cursor{{
			Instance: "mp-node-1", Incarnation: 1_760_000_000, Next: directory.StreamPosition{Seq: 8}, Gap: true,
			Reported: 3, Revision: 1,
			Capacities: []directory.DeclaredCapacity{{Tier: chunks.L1, Backend: "dram", Bytes: 1 << 30}},
		}},
		Quotas: []directory.Quota{{Salt: "tenant-a", Bytes: 1 << 30}}, DefaultQuota: 1,
		Batches: sampleDecoded()[1:2],
	}
}

// sampleBatches has a batch of each type.
func sampleBatches() []directory.Batch {
	l1 := chunks.Holder{Instance: "mp-node-1", Incarnation: 1_760_000_000, Tier: chunks.L1, Backend: "dram"}
	l2 := chunks.Holder{Instance: "mp-node-1", Incarnation: 1_760_000_000, Tier: chunks.L2, Backend: "fs", Shared: true}
	families := []chunks.Family{sampleFamily}
	return []directory.Batch{
		{Holder: l1, Seq: 1, Type: directory.Config, Capacity: 1 << 30, Revision: 1},
		{Holder: l1, Seq: 2, More: true, Type: directory.Store, Sent: 1_760_000_000_000_000, Dropped: 3,
			Families: families,
			Runs:     []chunks.Run{{Ranks: 0xff, Size: 4096, Hashes: []byte("hash-001hash-002")}},
			Contents: []directory.ChunkTokens{{Hash: []byte("hash-001"), Offset: 256, Tokens: []uint32{1, 2, 300}}}},
		{Holder: l2, Seq: 3, Type: directory.Delete, Families: families,
			Runs: []chunks.Run{{Ranks: 1, Hashes: []byte("hash-001")}}},
		{Holder: l2, Seq: 4, Type: directory.Access, Families: families,
			Runs: []chunks.Run{{Ranks: 1, Times: 2, Hashes: []byte("hash-002")}}},
	}
}

// sampleDecoded returns sampleBatches as the decoder does, which leaves token IDs packed.
func sampleDecoded() []directory.Batch {
	all := sampleBatches()
	all[1].Contents = []directory.ChunkTokens{{Hash: []byte("hash-001"), Offset: 256,
		Packed: []byte{1, 0, 2, 0, 0x2c, 1}, Width: 2}}
	return all
}

// decoded decodes a log entry. An entry has a 4-byte header, which begins with its type and its version, and ends with
// a 4-byte checksum.
func decoded(written []byte) (entry, error) {
	c := codec.Reader{Data: written[:len(written)-4], Off: 4}
	v := Plane{}.Decode(fsm.Type(written[0]), written[1], &c)
	c.End()
	return v.(entry), c.Err
}

// golden compares bytes with a file of hexadecimal lines.
func golden(t *testing.T, name string, got []byte) {
	t.Helper()
	var lines strings.Builder
	for rest := got; len(rest) > 0; {
		n := min(32, len(rest))
		fmt.Fprintf(&lines, "%x\n", rest[:n])
		rest = rest[n:]
	}
	file := filepath.Join("testdata", name+".golden")
	if *update {
		if err := os.WriteFile(file, []byte(lines.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(file)
	if err != nil || string(want) != lines.String() {
		t.Errorf("%s: %v\n%swant\n%s", name, err, lines.String(), want)
	}
}

func TestEntries_Golden(t *testing.T) {
	for _, s := range samples {
		golden(t, s.name+".v1", s.entry)
		if got, err := decoded(s.entry); err != nil || !reflect.DeepEqual(got, s.want) {
			t.Errorf("%s: decoded as %+v, %v", s.name, got, err)
		}
	}
	for _, s := range tagged() {
		golden(t, s.name+".v2", s.entry)
		if got, err := decoded(s.entry); err != nil || !reflect.DeepEqual(got, s.want) {
			t.Errorf("%s with tags: decoded as %+v, want %+v, %v", s.name, got, s.want, err)
		}
	}
}

func TestEntries_EveryTypeHasGoldenFile(t *testing.T) {
	files, err := filepath.Glob(filepath.Join("testdata", "*.golden"))
	if err != nil {
		t.Fatal(err)
	}
	headers := map[string]bool{}
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		headers[string(text[:min(len(text), 8)])] = true
	}
	for typ, kind := range entryTypes {
		if !headers[fmt.Sprintf("%02x%02x%02x00", uint8(typ), kind.newest, Number)] {
			t.Errorf("entry type %d has no golden file of its newest version, %d", typ, kind.newest)
		}
	}
}

func TestSection_Golden(t *testing.T) {
	r := newReplica()
	for _, name := range []string{"bind-chunk-size", "register", "quota", "default-quota", "pins"} {
		r.apply(samples[slices.IndexFunc(samples, func(s sample) bool { return s.name == name })].entry)
	}
	r.apply(EncodeRegister(directory.Registration{ID: "mp-node-2", IP: "10.0.0.8", HTTPPort: 8080, RegistrationID: 2,
		At: 1}, 0))
	batches := sampleBatches()[:2]
	batches[1].Runs = nil
	batches[1].Seq = 5 // a gap
	r.apply(oldEvents(2, batches, samplePosition))
	r.apply(oldEvents(2, batches[:1]))
	state := r.plane.Capture()
	defer state.Release()
	golden(t, "section.v1", slices.Concat(slices.Collect(cloned(state.Parts()))...))
	portion := &chunks.Page{
		Clock: 300, Since: 29_333_333, Hidden: []string{"mp-node-2"},
		Families: []chunks.Family{sampleFamily},
		Holders:  []chunks.Holder{sampleBatches()[1].Holder, sampleBatches()[2].Holder},
		Rows:     []chunks.Row{{Held: 2, Counted: 2, Used: 299, Minute: 7_000}, {Held: 1}},
		Hashes:   []byte("hash-001hash-002"),
		Held: []chunks.PageRecord{{Ranks: 0xff, Size: 4096}, {Holder: 1, Ranks: 1, Size: 4096},
			{Ranks: 0xff, Size: 4096}},
		Accesses: []uint64{7},
	}
	write := func(version int) []byte { // Version 1 omits the minutes of last use.
		f := codec.Fields{Version: version}
		placementPageFields(&f, portion)
		return f.Out
	}
	golden(t, "placements.v1", write(version1))
	portion.Families[0].Tags = chunks.NewTags(map[string]string{"lora": "5b0c"})
	golden(t, "placements.v2", write(version2))
}

// replica is a state machine with the plane.
type replica struct {
	*fsm.FSM
	plane Plane
	index uint64
}

func newReplica() *replica { return newReplicaAt(registry.NewestLevel) }

func newReplicaAt(level int) *replica {
	p := Plane{&directory.Directory{}}
	r := &replica{FSM: fsm.New(fsm.Options{Planes: []fsm.Plane{p}, Registry: registry.Options{Shards: 1}}), plane: p}
	r.apply(fsm.EncodeRaiseLevel(level))
	return r
}

func (r *replica) apply(entry []byte) any {
	r.index++
	return r.Apply(&raft.Log{Index: r.index, Term: 1, Type: raft.LogCommand, Data: entry})
}

// sink is a snapshot in memory.
type sink struct{ bytes.Buffer }

func (s *sink) ID() string    { return "test" }
func (s *sink) Cancel() error { return nil }
func (s *sink) Close() error  { return nil }

func (r *replica) snapshot(t testing.TB) []byte {
	t.Helper()
	snap, err := r.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	defer snap.Release()
	var s sink
	if err := snap.Persist(&s); err != nil {
		t.Fatal(err)
	}
	return s.Bytes()
}

func (r *replica) digest() registry.Digest { _, d := r.Digest(); return d }

// The random entries draw from small ranges, so that they often concern the same server or registration.
func anyServerID(rnd *rand.Rand) string       { return fmt.Sprintf("mp-%d", rnd.IntN(6)) }
func anyRegistrationID(rnd *rand.Rand) uint64 { return uint64(rnd.IntN(40)) }

// anyRegistrationIDOrZero returns 0 for about half of the calls.
func anyRegistrationIDOrZero(rnd *rand.Rand) uint64 {
	return uint64(rnd.IntN(2)) * anyRegistrationID(rnd)
}

// anyQuota returns directory.NoQuota, 0 or 1.
func anyQuota(rnd *rand.Rand) int64 { return int64(rnd.IntN(3)) - 1 }

// oneIn returns true with a probability of 1/n.
func oneIn(rnd *rand.Rand, n int) bool { return rnd.IntN(n) == 0 }

func oneOf[T any](rnd *rand.Rand, values ...T) T { return values[rnd.IntN(len(values))] }

// anyEntry returns a random log entry. reporters are the servers that have an event stream in the current state.
func anyEntry(rnd *rand.Rand, reporters []directory.Reporter) []byte {
	const hour registry.Micros = 3600e6
	id := anyServerID(rnd)
	at := registry.Micros(rnd.IntN(50)) * hour
	if len(reporters) > 0 && oneIn(rnd, 16) {
		return anyStreamEntry(rnd, reporters)
	}
	switch rnd.IntN(24) {
	case 0:
		return EncodeDeregister(id, anyRegistrationIDOrZero(rnd), at)
	case 1, 2:
		var silent []directory.Reporter
		if len(reporters) > 0 {
			silent = append(silent, oneOf(rnd, reporters...))
		}
		return EncodeExpire([]uint64{anyRegistrationID(rnd), anyRegistrationID(rnd)}, silent, at)
	case 3:
		size := 1 + int64(rnd.IntN(2))
		if oneIn(rnd, 2) {
			return EncodeBindChunkSize(size)
		}
		return EncodeChangeChunkSize(size, oneIn(rnd, 4))
	case 4:
		return EncodeQuota(id, anyQuota(rnd))
	case 5:
		if oneIn(rnd, 2) {
			return EncodeCopyMark(id, anyRegistrationID(rnd), oneOf(rnd, "", "e"),
				directory.CopyMark{Event: oneOf(rnd, "", "e"), Drain: oneIn(rnd, 2)})
		}
		return EncodeDefaultQuota(anyQuota(rnd))
	case 6:
		return EncodePins(rnd.Uint64(), []chunks.Key{anyKey(rnd), anyKey(rnd)}, oneOf(rnd, -1, 0, +1))
	case 7:
		if oneIn(rnd, 4) {
			return EncodeLost(anyBatch(rnd).Holder, []chunks.Key{anyKey(rnd), anyKey(rnd)})
		}
		lease := directory.Lease{Until: int64(at/1e6) + int64(rnd.IntN(50)), Renew: oneOf[int64](rnd, 0, 30)}
		return EncodeLease(rnd.Uint64(), []chunks.Key{anyKey(rnd)}, lease, oneOf[int64](rnd, directory.NoQuota, 3, 7))
	case 8, 9, 10:
		r := directory.Registration{ID: id, IP: "h", HTTPPort: 1, RegistrationID: anyRegistrationID(rnd), At: at}
		if oneIn(rnd, 2) {
			r.Metadata = map[string]string{"a": "b", "c": "d"}
		}
		return EncodeRegister(r, int64(rnd.IntN(3)))
	case 20, 21, 22, 23:
		return anyRepair(rnd)
	default:
		return anyEvents(rnd, id)
	}
}

// anyEvents returns an entry with one to three random batches, and an offset in the given source.
func anyEvents(rnd *rand.Rand, source string) []byte {
	batches := make([]directory.Batch, 1+rnd.IntN(3))
	for i := range batches {
		batches[i] = anyBatch(rnd)
	}
	e := events{
		generation: uint64(rnd.IntN(4)),
		positions:  []directory.Position{{Source: source, Next: int64(rnd.IntN(9))}},
		batches:    batches,
		ordered:    oneIn(rnd, 4),
	}
	if oneIn(rnd, 2) {
		e.at = int64(firstEventMinute+rnd.IntN(eventMinutes)) * 60
	}
	return encodeEvents(&e)
}

// Random events happen within a period of eventMinutes, which begins at this minute of Unix time.
const (
	firstEventMinute = 30_000_000
	eventMinutes     = 200
)

func anyRepair(rnd *rand.Rand) []byte {
	r := directory.Repair{Term: 1, Number: uint64(rnd.IntN(3)), Backend: "b",
		Step: directory.RepairStep(1 + rnd.IntN(6))}
	if r.Step == directory.Begin {
		r.Bits = directory.FilterBits(int64(rnd.IntN(2)) * 150_000)
	}
	if rnd.IntN(2) == 0 {
		r.Pool.Instance = fmt.Sprintf("mp-%d", rnd.IntN(3))
	}
	if r.Step == directory.Add || r.Step == directory.Remove {
		r.Server = "mp-1"
		r.Families, r.Runs = Runs([]chunks.Key{anyKey(rnd), anyKey(rnd)}, make([]int64, 2))
	}
	return EncodeRepair(r)
}

func anyKey(rnd *rand.Rand) chunks.Key {
	return chunks.Key{Hash: anyHash(rnd), Model: "m", Salt: fmt.Sprint(rnd.IntN(2)),
		Rank: chunks.KVRank(2, rnd.IntN(2)), Tags: anyTags(rnd)}
}

func anyTags(rnd *rand.Rand) chunks.Tags {
	return oneOf(rnd, "", "", "", chunks.NewTags(map[string]string{"lora": ""}))
}

func anyHash(rnd *rand.Rand) []byte { return fmt.Appendf(nil, "hash-%d", rnd.IntN(9)) }

func anyBatch(rnd *rand.Rand) directory.Batch {
	b := directory.Batch{
		Instance: anyServerID(rnd), Incarnation: int64(rnd.IntN(4)),
		Tier: oneOf(rnd, chunks.L1, chunks.L2), Backend: "b",
		Seq:     1 + int64(rnd.IntN(12)),
		Part:    oneOf[int64](rnd, 0, 0, 0, 0, 1, 1),
		More:    oneIn(rnd, 3),
		Type:    directory.EventType(1 + rnd.IntN(4)),
		Sent:    registry.Micros(rnd.IntN(3)),
		Dropped: int64(rnd.IntN(3)),
	}
	b.Shared = b.Tier == chunks.L2 && rnd.IntN(2) == 0
	if b.Type == directory.Config {
		b.Capacity, b.Revision = int64(rnd.IntN(9)), int64(rnd.IntN(3))
		return b
	}
	b.Families = []chunks.Family{{Model: "m", Group: int64(rnd.IntN(2)), Ranks: chunks.KVRank(2, 0), Width: 6},
		{Model: "m", Salt: "1", Group: int64(rnd.IntN(2)), Ranks: chunks.KVRank(2, 0), Width: 6, Tags: anyTags(rnd)}}
	for range 1 + rnd.IntN(3) {
		r := chunks.Run{Family: rnd.IntN(2), Ranks: uint16(1 + rnd.IntN(3)),
			Hashes: append(anyHash(rnd), anyHash(rnd)...)}
		switch b.Type {
		case directory.Store:
			r.Size = int64(rnd.IntN(4)) + chunks.SizeKept
		case directory.Access:
			r.Times = uint32(rnd.IntN(3))
		}
		b.Runs = append(b.Runs, r)
	}
	if b.Type == directory.Store && rnd.IntN(2) == 0 {
		b.Contents = []directory.ChunkTokens{{Hash: anyHash(rnd), Offset: int64(rnd.IntN(3)) - 1,
			Tokens: []uint32{1, uint32(1) << rnd.IntN(32)}}}
	}
	return b
}

// Three replicas get the same random log and must have the same digest after every entry. Replica a only applies it.
// Replica b is regularly replaced by one that is restored from a snapshot. The third applies each entry twice, and
// always has a snapshot open, which retains the data that is deleted in the meantime.
func TestPlane_ReplicasAgree(t *testing.T) {
	seeds := uint64(20)
	if !testutil.Long() {
		seeds = 5
	}
	for seed := range seeds {
		rnd := rand.New(rand.NewPCG(seed, 1))
		a, b, twice := newReplica(), newReplica(), newReplica()
		writing, err := twice.Snapshot()
		if err != nil {
			t.Fatal(err)
		}
		var tickets randomTickets
		for i := range 200 {
			entry := anyEntry(rnd, a.plane.Directory.ActiveReporters())
			if rnd.IntN(5) == 0 {
				entry = anyJobEntry(rnd, a.plane.Directory)
			} else if rnd.IntN(2) == 0 {
				entry = WithIdempotencyKey(rnd.Uint64(), entry)
			} else if NeedsTicket(entry) || rnd.IntN(8) == 0 {
				entry = tickets.next(rnd, entry)
			}
			first := a.apply(entry)
			if err, bad := first.(error); bad {
				t.Fatal(err)
			}
			if second := b.apply(entry); !reflect.DeepEqual(first, second) {
				t.Fatalf("seed %d, entry %d: results %v and %v", seed, i, first, second)
			}
			if i%20 == 19 {
				c := newReplica()
				c.apply(EncodeRegister(sampleServer, 7)) // The restore must discard this state.
				if err := c.Restore(io.NopCloser(bytes.NewReader(a.snapshot(t)))); err != nil {
					t.Fatalf("seed %d, entry %d: %v", seed, i, err)
				}
				c.index, b = a.index, c
				if x, y := everything(a), everything(b); x != y {
					t.Fatalf("seed %d, entry %d: restored as\n%s\nwant\n%s", seed, i, y, x)
				}
			}
			twice.apply(entry)
			twice.apply(entry)
			if i%50 == 0 {
				snapshot, err := twice.Snapshot()
				if err != nil {
					t.Fatal(err)
				}
				writing.Release()
				writing = snapshot
			}
			if d := a.digest(); d != b.digest() || d != twice.digest() {
				t.Fatalf("seed %d, entry %d, of type %d: digests %v, %v, and if each entry comes twice %v", seed, i,
					entry[0], d, b.digest(), twice.digest())
			}
		}
	}
}

// everything formats the results of a directory's queries, so that two replicas can be compared.
func everything(r *replica) string {
	d := r.plane.Directory
	generation, size := d.CurrentGeneration()
	_, pins := d.Pins("", "", 0, 100)
	_, keys := d.Chunks().List(chunks.Filter{}, 0, 1000)
	footprints := d.Footprints((firstEventMinute+eventMinutes)*60e6, time.Hour)
	return fmt.Sprintf("%+v\n", []any{footprints, d.State(), d.Streams(), d.BatchStats(), d.Capacities(),
		d.IncompletePools(), d.RepairState(), d.Quotas(), pins, generation, size, keys})
}

// A duplicate also has the same result, unless the result reports the previous state.
func TestPlane_EntriesAreIdempotent(t *testing.T) {
	r := newReplica()
	for _, s := range samples {
		first := r.apply(s.entry)
		before := r.digest()
		again := r.apply(s.entry)
		reportsPreviousState := s.name == "events" || s.name == "quota"
		resultOK := reportsPreviousState || reflect.DeepEqual(again, first)
		if !resultOK || r.digest() != before {
			t.Errorf("%s: got result %v, then %v, want the same result and digest", s.name, first, again)
		}
		if !fsm.Repeatable(s.entry) {
			t.Errorf("%s cannot be forwarded", s.name)
		}
	}
}

func TestPlane_RejectsBatchesOfASourceBeyondThePositionLimit(t *testing.T) {
	r := newReplica()
	positions := make([]directory.Position, directory.MaxPositions)
	for i := range positions {
		positions[i] = directory.Position{Source: fmt.Sprint(i), Next: 1}
	}
	batches := sampleBatches()[:2]
	for _, c := range []struct {
		source string
		want   directory.Verdict
	}{{"7", directory.Applied}, {"one more", directory.Rejected}} {
		r.apply(oldEvents(0, nil, positions...))
		verdicts, err := DecodeVerdicts(
			r.apply(oldEvents(0, batches, directory.Position{Source: c.source, Next: 2})))
		advanced := r.plane.Directory.Position(c.source) == 2
		wantAdvanced := c.want == directory.Applied
		if err != nil || !slices.Equal(verdicts, []directory.Verdict{c.want, c.want}) || advanced != wantAdvanced {
			t.Errorf("source %s: got verdicts %v and error %v, want %v", c.source, verdicts, err, c.want)
		}
	}
	if n := r.plane.Directory.BatchStats(); n.Applied != 2 || n.Rejected != 2 {
		t.Errorf("got counts %+v, want 2 applied and 2 refused", n)
	}
}

// A cluster that never saw an MP server writes what it would write without the plane, and a
// snapshot without the plane empties it.
func TestPlane_CostsNothingUnused(t *testing.T) {
	with, without := newReplica(), fsm.New(fsm.Options{Registry: registry.Options{Shards: 1}})
	without.Apply(&raft.Log{Index: 1, Term: 1, Type: raft.LogCommand, Data: fsm.EncodeRaiseLevel(registry.NewestLevel)})
	plain := (&replica{FSM: without}).snapshot(t)
	if _, d := without.Digest(); d != with.digest() || !bytes.Equal(with.snapshot(t), plain) {
		t.Error("the digest or the snapshot has changed")
	}
	used := newReplica()
	used.apply(samples[0].entry)
	if used.digest() == with.digest() {
		t.Error("the digest does not cover the plane")
	}
	err := without.Restore(io.NopCloser(bytes.NewReader(used.snapshot(t))))
	if err == nil || !strings.Contains(err.Error(), "does not know plane 1: use a newer build") {
		t.Errorf("a build without the plane: got error %v, want one that asks for a newer build", err)
	}
}

// An entry must not reach the log before the cluster has its format level, because older replicas cannot apply it.
func TestPlane_NotBelowItsLevel(t *testing.T) {
	f := fsm.New(fsm.Options{Planes: []fsm.Plane{Plane{&directory.Directory{}}}, Registry: registry.Options{Shards: 1}})
	if err := f.Check(samples[0].entry); err == nil || !strings.Contains(err.Error(), "not before format level 2") {
		t.Error(err)
	}
	f.Apply(&raft.Log{Index: 1, Term: 1, Type: raft.LogCommand, Data: fsm.EncodeRaiseLevel(fsm.PlaneLevel)})
	r := newReplica()
	for _, s := range samples {
		if err := errors.Join(f.Check(s.entry), r.Check(s.entry)); err != nil {
			t.Errorf("%s: %v", s.name, err)
		}
	}
	for _, s := range tagged() {
		if err := f.Check(s.entry); err == nil || !strings.Contains(err.Error(), "not before format level 3") {
			t.Errorf("%s with tags: %v", s.name, err)
		}
		if err := r.Check(s.entry); err != nil {
			t.Errorf("%s with tags: %v", s.name, err)
		}
	}
	for text, entry := range map[string][]byte{
		"this build does not know this type of plane 1": fsm.EncodePlane(Number, fsm.TypeIgnorable-1, 1,
			func(b []byte) []byte { return b }),
		"of this type up to version 1": fsm.EncodePlane(Number, TypeExpire, 2,
			func(b []byte) []byte { return b }),
		"this build does not know plane 9": fsm.EncodePlane(9, TypeExpire, 1,
			func(b []byte) []byte { return b }),
		"chunk size 0":              EncodeBindChunkSize(0),
		"of 1025 bytes, limit 1024": EncodeDeregister(strings.Repeat("x", 1025), 0, 0),
	} {
		if err := r.Check(entry); err == nil || !strings.Contains(err.Error(), text) {
			t.Errorf("got error %v, want %q", err, text)
		}
	}
}

// FuzzPlane decodes arbitrary bytes as an entry, or as a snapshot section if the type is unknown. Input that is
// accepted must survive a round trip.
func FuzzPlane(f *testing.F) {
	for _, s := range slices.Concat(samples, tagged(), ticketSamples(), pinSamples()) {
		f.Add(s.entry[0], s.entry[4:len(s.entry)-4])
	}
	f.Add(uint8(0), pinSectionSample())
	files, _ := filepath.Glob(filepath.Join("testdata", "*.golden"))
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			f.Fatal(err)
		}
		b, _ := hex.DecodeString(strings.Join(strings.Fields(string(text)), ""))
		f.Add(uint8(0), b)
		if len(b) >= 8 { // It may be an entry.
			f.Add(b[0], b[4:len(b)-4])
		}
	}
	f.Fuzz(func(t *testing.T, typ uint8, body []byte) {
		newest := (Plane{}).Newest(fsm.Type(typ))
		if newest == 0 {
			restoreAnything(t, body)
		}
		for version := range newest {
			decodeAnything(t,
				fsm.EncodePlane(Number, fsm.Type(typ), 1+version, func(b []byte) []byte { return append(b, body...) }))
		}
	})
}

func decodeAnything(t *testing.T, written []byte) {
	v, err := decoded(written)
	if err != nil {
		return
	}
	again := encode(fsm.Type(written[0]), int(written[1]), v)
	switch v.(type) {
	case *events, *changeKeyPins, *leaseKeys, *checkpointImport, *removeLostKeys, *repair, *l1Repair, *purgeStep:
		// These entries have a dictionary, which encoding rebuilds from the names that are in use.
		if read, err := decoded(again); err != nil || fmt.Sprintf("%+v", read) != fmt.Sprintf("%+v", v) {
			t.Errorf("%+v became %+v, %v", v, read, err)
		}
	default:
		if !bytes.Equal(again, written) {
			t.Errorf("%x became %x", written, again)
		}
	}
}

// restoreAnything loads a section. What is accepted gives the same state when it is written and
// loaded again.
func restoreAnything(t *testing.T, body []byte) {
	a, b := Plane{&directory.Directory{}}, Plane{&directory.Directory{}}
	first, err := restored(a, body)
	if err != nil {
		return
	}
	state := a.Capture()
	if state == nil { // A replica omits the section of an empty state, but may load one.
		empty := digest(&directory.FullState{DefaultQuota: directory.NoQuota}, chunks.New(chunks.Options{}).Digest())
		if first != empty {
			t.Errorf("%x is omitted from snapshots: got digest %v, want %v of the empty state", body, first, empty)
		}
		return
	}
	defer state.Release()
	again := slices.Concat(slices.Collect(cloned(state.Parts()))...)
	if second, err := restored(b, again); err != nil || second != first || state.Digest() != first {
		t.Errorf("%x became %x, digests %v, %v, %v: %v", body, again, first, second, state.Digest(), err)
	}
}

// restored loads a snapshot section into a plane, and returns its digest.
func restored(p Plane, section []byte) (registry.Digest, error) {
	l := p.Loader()
	if err := l.Add(section); err != nil {
		return registry.Digest{}, err
	}
	d, install, err := l.Finish()
	if err == nil {
		install()
	}
	return d, err
}

func cloned(parts iter.Seq[[]byte]) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for p := range parts {
			if !yield(bytes.Clone(p)) {
				return
			}
		}
	}
}
