package outbox

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// leader is a log, and the directory that it is applied to.
type leader struct {
	*memlog.Log
	dir      *directory.Directory
	attempts atomic.Int64
}

// commitTime is how long a commit takes.
const commitTime = 2 * time.Millisecond

func newLeader() *leader {
	dir := &directory.Directory{}
	l := &leader{Log: memlog.New(coordinator.Plane{Directory: dir}), dir: dir}
	l.fault(func(context.Context, int) (bool, error) { return true, nil })
	return l
}

// fault sets what happens to attempts, as memlog.Fault; they are counted from 1.
func (l *leader) fault(f func(ctx context.Context, attempt int) (apply bool, err error)) {
	l.SetFault(func(ctx context.Context, _ []byte) (bool, error) {
		n := int(l.attempts.Add(1))
		time.Sleep(commitTime)
		return f(ctx, n)
	})
}

// with runs f beside an Outbox, and stops that cleanly.
func with(t *testing.T, o Options, f func(t *testing.T, o *Outbox, l *leader)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		l := newLeader()
		o.Log, o.Directory = l, l.dir
		q := New(o)
		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan error)
		go func() { ended <- q.Serve(ctx) }()
		f(t, q, l)
		stop()
		if err := <-ended; err != nil {
			t.Error(err)
		}
		if f := q.Stats(); f.Bytes != 0 || f.Instances != 0 || f.Waiting != 0 {
			t.Errorf("left in the queue: %+v", f)
		}
	})
}

func store(instance string, seq int64, hashes int) directory.Batch {
	all := make([]byte, 32*hashes)
	for i := range hashes {
		copy(all[32*i:], fmt.Sprintf("%s/%d/%d", instance, seq, i))
	}
	return directory.Batch{
		Holder: chunks.Holder{Instance: instance, Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, Seq: seq,
		Type: directory.Store, Sent: registry.Micros(seq),
		Families: []chunks.Family{{Model: "m", Ranks: 1<<24 | 1<<8, Width: 32}},
		Runs:     []chunks.Run{{Ranks: 1, Size: 10, Hashes: all}},
	}
}

func within(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

// TestOutbox_Order: whatever happens to attempts, all batches of all instances are applied
// once, each instance's in order.
func TestOutbox_Order(t *testing.T) {
	const instances, batches = 30, 40
	with(t, Options{}, func(t *testing.T, o *Outbox, l *leader) {
		l.fault(func(_ context.Context, attempt int) (after bool, err error) {
			switch rand.N(10) {
			case 0:
				return true, fmt.Errorf("the answer is lost: %w", cluster.ErrUnknownOutcome)
			case 1:
				return false, fmt.Errorf("the request is lost: %w", cluster.ErrUnknownOutcome)
			case 2:
				time.Sleep(time.Second)
				return false, cluster.ErrNoLeader
			case 3:
				return false, &cluster.NotLeaderError{}
			case 4:
				return false, cluster.ErrBusy
			}
			return false, nil
		})
		var clients sync.WaitGroup
		for i := range instances {
			clients.Go(func() {
				for seq := int64(1); seq <= batches; seq += 2 {
					// As LMCache: the next request once the last one is answered.
					a, err := o.Put(within(t, 1500*time.Millisecond),
						[]directory.Batch{store(fmt.Sprint(i), seq, 5), store(fmt.Sprint(i), seq+1, 5)})
					if err != nil && !errors.Is(err, ErrQueued) || err == nil &&
						!slices.Equal(a.Verdicts, []directory.Verdict{directory.Applied, directory.Applied}) {
						t.Errorf("instance %d, seq %d: %v, %v", i, seq, a, err)
					}
				}
			})
		}
		clients.Wait()
		for o.Stats().Bytes > 0 {
			time.Sleep(time.Second)
		}
		streams := l.dir.Streams()
		c := l.dir.BatchStats()
		if c.Applied != instances*batches || c.Late+c.Stale+c.Missing != 0 || len(streams) != instances {
			t.Errorf("%d streams, %+v", len(streams), c)
		}
		for _, s := range streams {
			if s.Seq != batches || s.Gap {
				t.Errorf("%+v", s)
			}
		}
		if keys := l.dir.Chunks().Keys(); keys != instances*batches*5 {
			t.Errorf("%d keys", keys)
		}
		if f := o.Stats(); f.Lost+f.Refused != 0 || f.Retries == 0 {
			t.Errorf("%+v", f)
		}
	})
}

// TestOutbox_Packs: what comes while entries are on their way goes into the next one.
func TestOutbox_Packs(t *testing.T) {
	with(t, Options{}, func(t *testing.T, o *Outbox, l *leader) {
		var clients sync.WaitGroup
		for i := range 100 {
			clients.Go(func() {
				_, err := o.Put(within(t, time.Second),
					[]directory.Batch{store(fmt.Sprint(i), 1, 10), store(fmt.Sprint(i), 2, 10)})
				if err != nil {
					t.Error(err)
				}
			})
		}
		clients.Wait()
		if l.attempts.Load() > 2*maxInFlight {
			t.Errorf("%d entries for what fits into one", l.attempts.Load())
		}
	})
}

// TestOutbox_Election: a request is answered when its time is over, and its batches are applied
// by the next leader.
func TestOutbox_Election(t *testing.T) {
	with(t, Options{}, func(t *testing.T, o *Outbox, l *leader) {
		began := time.Now()
		l.fault(func(context.Context, int) (bool, error) {
			if time.Since(began) < 3*time.Second {
				return false, cluster.ErrNoLeader
			}
			return false, nil
		})
		a, err := o.Put(within(t, 1500*time.Millisecond), []directory.Batch{store("a", 1, 1)})
		if !errors.Is(err, ErrQueued) || a.Verdicts[0] != 0 || time.Since(began) != 1500*time.Millisecond {
			t.Errorf("%v, %v after %v", a, err, time.Since(began))
		}
		if f := o.Stats(); f.Bytes == 0 || f.Instances != 1 || f.Waiting == 0 || f.Held != 1 {
			t.Errorf("%+v", f)
		}
		a, err = o.Put(within(t, 5*time.Second), []directory.Batch{store("a", 2, 1)})
		if err != nil || a.Verdicts[0] != directory.Applied || a.Index == 0 {
			t.Errorf("%v, %v", a, err)
		}
		if s := l.dir.Streams(); len(s) != 1 || s[0].Seq != 2 || s[0].Gap {
			t.Errorf("%+v", s)
		}
	})
}

// TestOutbox_Repeats: senders that repeat their batches while there is no leader take no more room
// than their first attempts. Nobody's batches are applied out of order for it.
func TestOutbox_Repeats(t *testing.T) {
	with(t, Options{}, func(t *testing.T, o *Outbox, l *leader) {
		began := time.Now()
		l.fault(func(context.Context, int) (bool, error) {
			if time.Since(began) < time.Minute {
				return false, cluster.ErrNoLeader
			}
			return false, nil
		})
		var senders sync.WaitGroup
		for i := range 20 {
			name, size := fmt.Sprint("mp-", i), 1+i%2*40_000 // also some that take several entries
			senders.Go(func() {
				for err := ErrQueued; err != nil; {
					_, err = o.Try(within(t, 5*time.Second), []directory.Batch{store(name, 1, size), store(name, 2, 1)})
				}
			})
		}
		time.Sleep(4 * time.Second)
		first := o.Stats().Bytes
		time.Sleep(20 * time.Second)
		_, err := o.Put(within(t, time.Second), []directory.Batch{store("mp-0", 3, 1), store("mp-1", 3, 1)})
		if !errors.Is(err, ErrQueued) {
			t.Error(err)
		}
		time.Sleep(30 * time.Second)
		if f := o.Stats(); f.Bytes > 2*first {
			t.Errorf("%d bytes after repeats, %d before", f.Bytes, first)
		}
		senders.Wait()
		for _, s := range l.dir.Streams() {
			if s.Gap || s.Seq < 2 {
				t.Errorf("%+v", s)
			}
		}
		if c := l.dir.BatchStats(); c.Applied < 42 || c.Late != 0 || c.Duplicate > 3*c.Applied {
			t.Errorf("%+v", c)
		}
		if keys := l.dir.Chunks().Keys(); keys != 10*40_002+10*2+2 {
			t.Errorf("%d keys", keys)
		}
	})
}

// TestOutbox_LeaderHangs: an attempt has an end. Its entry may have been applied.
func TestOutbox_LeaderHangs(t *testing.T) {
	with(t, Options{}, func(t *testing.T, o *Outbox, l *leader) {
		l.fault(func(ctx context.Context, attempt int) (bool, error) {
			if attempt > 1 {
				return false, nil
			}
			<-ctx.Done()
			return true, fmt.Errorf("%w: %w", cluster.ErrUnknownOutcome, ctx.Err())
		})
		a, err := o.Put(within(t, time.Minute), []directory.Batch{store("a", 1, 1)})
		if err != nil || a.Verdicts[0] != directory.Applied {
			t.Errorf("%v, %v", a, err)
		}
		a, err = o.Put(within(t, time.Minute), []directory.Batch{store("a", 1, 1)})
		if err != nil || a.Verdicts[0] != directory.Duplicate {
			t.Errorf("%v, %v", a, err)
		}
	})
}

// TestOutbox_Full: a full queue refuses at once, whole requests.
func TestOutbox_Full(t *testing.T) {
	with(t, Options{MaxBytes: 10_000}, func(t *testing.T, o *Outbox, l *leader) {
		began := time.Now()
		l.fault(func(context.Context, int) (bool, error) {
			if time.Since(began) < 2*time.Second {
				return false, cluster.ErrNoLeader
			}
			return false, nil
		})
		// One that is larger than the queue is taken while nothing else waits.
		if _, err := o.Put(within(t, time.Second), []directory.Batch{store("a", 1, 1000)}); !errors.Is(err, ErrQueued) {
			t.Error(err)
		}
		asked := time.Now()
		if _, err := o.Put(within(t, time.Second),
			[]directory.Batch{store("b", 1, 1), store("b", 2, 1)}); !errors.Is(err, ErrFull) || time.Since(asked) > 0 {
			t.Errorf("%v after %v", err, time.Since(asked))
		}
		if f := o.Stats(); f.Refused != 2 {
			t.Errorf("%+v", f)
		}
		time.Sleep(2 * time.Second)
		if _, err := o.Put(within(t, time.Second), []directory.Batch{store("b", 3, 1)}); err != nil {
			t.Error(err)
		}
	})
}

// TestOutbox_Stop: a stop waits for the next leader, but not for ever.
func TestOutbox_Stop(t *testing.T) {
	for _, away := range []time.Duration{3 * time.Second, time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			l := newLeader()
			began := time.Now()
			l.fault(func(context.Context, int) (bool, error) {
				if time.Since(began) < away {
					return false, cluster.ErrNoLeader
				}
				return false, nil
			})
			o := New(Options{Log: l, Directory: l.dir})
			ctx, stop := context.WithCancel(t.Context())
			time.AfterFunc(time.Second, stop)
			answers := make(chan error)
			go func() {
				_, err := o.Put(within(t, time.Minute), []directory.Batch{store("a", 1, 1)})
				answers <- err
			}()
			synctest.Wait()
			ended := make(chan error, 1)
			go func() { ended <- o.Serve(ctx) }()
			err := <-answers
			if <-ended != nil {
				t.Error("Serve failed")
			}
			lost, took := o.Stats().Lost, time.Since(began)
			if away < time.Minute && (err != nil || lost != 0 || took > away+time.Second) {
				t.Errorf("%v, %d lost after %v", err, lost, took)
			}
			if away > time.Minute &&
				(!errors.Is(err, ErrClosed) || lost != 1 || took < 6*time.Second || took > 6*time.Second+commitTime) {
				t.Errorf("%v, %d lost after %v", err, lost, took)
			}
			if _, err := o.Put(t.Context(), []directory.Batch{store("a", 2, 1)}); !errors.Is(err, ErrClosed) {
				t.Error(err)
			}
		})
	}
}

// TestOutbox_Unfit: a batch that the log refuses for good takes no others with it.
func TestOutbox_Unfit(t *testing.T) {
	with(t, Options{}, func(t *testing.T, o *Outbox, l *leader) {
		l.fault(func(_ context.Context, attempt int) (bool, error) {
			if attempt <= 2 { // both together, then the first alone
				return false, cluster.ErrInvalid
			}
			return false, nil
		})
		a, err := o.Put(within(t, time.Second), []directory.Batch{store("a", 1, 1), store("a", 2, 1)})
		if !errors.Is(err, cluster.ErrInvalid) || !slices.Equal(a.Verdicts, []directory.Verdict{0, directory.Applied}) {
			t.Errorf("%v, %v", a, err)
		}
		if f := o.Stats(); f.Lost != 1 {
			t.Errorf("%+v", f)
		}
	})
}

// TestOutbox_Refused: the log of the process says that a limit of the state was reached, once.
func TestOutbox_Refused(t *testing.T) {
	var log bytes.Buffer
	with(t, Options{Logger: hclog.New(&hclog.LoggerOptions{Output: &log})}, func(t *testing.T, o *Outbox, _ *leader) {
		batches := make([]directory.Batch, directory.MaxCapacities+2)
		for i := range batches {
			batches[i] = directory.Batch{Holder: chunks.Holder{Instance: "a", Tier: chunks.L2, Backend: fmt.Sprint(i)},
				Seq: int64(i + 1), Type: directory.Config}
		}
		a, err := o.Put(within(t, time.Second), batches)
		if err != nil || a.Verdicts[directory.MaxCapacities-1] != directory.Applied ||
			a.Verdicts[directory.MaxCapacities] != directory.Refused {
			t.Errorf("%v, %v", a, err)
		}
	})
	said := log.String()
	if strings.Count(said, "a limit of the replicated state was reached") != 1 ||
		!strings.Contains(said, "instance=a seq=65") {
		t.Error(said)
	}
}

// TestOutbox_Large: a batch that takes many entries has one verdict, and others do not wait for
// all of them.
func TestOutbox_Large(t *testing.T) {
	with(t, Options{}, func(t *testing.T, o *Outbox, l *leader) {
		const hashes = 100_000
		large := make(chan error)
		go func() {
			a, err := o.Put(within(t, time.Minute), []directory.Batch{store("a", 1, hashes), store("a", 2, 1)})
			if !slices.Equal(a.Verdicts, []directory.Verdict{directory.Applied, directory.Applied}) {
				t.Error(a)
			}
			large <- err
		}()
		time.Sleep(commitTime)
		began := time.Now()
		if _, err := o.Put(within(t, time.Second), []directory.Batch{store("b", 1, 1)}); err != nil ||
			time.Since(began) > 2*commitTime {
			t.Errorf("%v after %v", err, time.Since(began))
		}
		if l.dir.Chunks().Keys() > hashes {
			t.Error("the large one was first")
		}
		if err := <-large; err != nil || l.dir.Chunks().Keys() != hashes+2 {
			t.Errorf("%v, %d keys", err, l.dir.Chunks().Keys())
		}
	})
}

// TestOutbox_Contents: the log gets the tokens of a chunk once, until the state begins to
// forget them.
func TestOutbox_Contents(t *testing.T) {
	const memory = 32 << 10
	with(t, Options{TokenMemory: memory}, func(t *testing.T, o *Outbox, l *leader) {
		seq := int64(0)
		put := func(chunk int) {
			seq += 2
			l1, l2 := store("a", seq-1, 1), store("a", seq, 1)
			wanted := o.TokenIDFilter()
			for _, b := range []*directory.Batch{&l1, &l2} {
				if wanted == nil || !wanted(fmt.Appendf(nil, "%032d", chunk)) {
					continue
				}
				b.Contents = []directory.ChunkTokens{
					{Hash: fmt.Appendf(nil, "%032d", chunk), Tokens: make([]uint32, 256)}}
				b.Contents[0].Tokens[0], b.Contents[0].Tokens[1] = uint32(chunk), 1<<31
			}
			if _, err := o.Put(within(t, time.Second), []directory.Batch{l1, l2}); err != nil {
				t.Fatal(err)
			}
		}
		l.dir.Level = func() int { return registry.Level3 }
		put(0)
		_, one := l.dir.CurrentGeneration()
		for range 10 {
			put(0)
		}
		if _, bytes := l.dir.CurrentGeneration(); bytes != one || one == 0 {
			t.Errorf("%d bytes for the same chunk, at first %d", bytes, one)
		}
		for chunk := range 100 {
			put(chunk)
			if _, bytes := l.dir.CurrentGeneration(); bytes > memory/2+one {
				t.Fatalf("%d bytes", bytes)
			}
		}
		known := 0
		for chunk := range 100 {
			if c, ok := l.dir.ChunkTokens(fmt.Appendf(nil, "%032d", chunk)); ok && c.Tokens[0] == uint32(chunk) {
				known++
			}
		}
		if most := int(memory / one); known < most/2 || known > most+2 {
			t.Errorf("%d contents are known, and there is room for %d", known, most)
		}
	})
}

// TestOutbox_Wanted: what a generation has no room for within seconds is left out.
func TestOutbox_Wanted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := &directory.Directory{Level: func() int { return registry.Level3 }}
		o := New(Options{Directory: d, TokenMemory: 8000})
		report := func(generation uint64, hash string) {
			d.RotateGenerations(generation)
			d.Apply(&directory.Batch{Type: directory.Store,
				Contents: []directory.ChunkTokens{{Hash: []byte(hash), Tokens: make([]uint32, 4000)}}})
		}
		wants := func(hash string) bool {
			wanted := o.TokenIDFilter()
			return wanted != nil && wanted([]byte(hash))
		}
		time.Sleep(minGenerationAge)
		report(0, "first")
		if wants("first") || !wants("second") {
			t.Error("a generation that is full for long does not take what is new, or takes what it has")
		}
		report(1, "second")
		if wants("third") {
			t.Error("a young generation takes more than it has room for")
		}
		time.Sleep(minGenerationAge - 1)
		if wants("third") {
			t.Error("a young generation takes more than it has room for")
		}
		time.Sleep(time.Nanosecond)
		if !wants("third") || !wants("first") || wants("second") {
			t.Error("the next generation does not begin")
		}
		if wanted := o.TokenIDFilter(); !wanted([]byte("third")) || wanted([]byte("third")) {
			t.Error("a content is not read once of a request")
		}
		if New(Options{Directory: d}).TokenIDFilter() != nil {
			t.Error("contents are wanted without memory")
		}
	})
}

// TestOutbox_LevelRises: the log refuses events until all replicas know them.
func TestOutbox_LevelRises(t *testing.T) {
	with(t, Options{}, func(t *testing.T, o *Outbox, l *leader) {
		l.fault(func(_ context.Context, attempt int) (bool, error) {
			if attempt > 3 {
				return false, nil
			}
			return false, fmt.Errorf("%w: not yet", cluster.ErrLevel)
		})
		a, err := o.Put(within(t, 5*time.Second), []directory.Batch{store("a", 1, 1000)})
		if err != nil || a.Verdicts[0] != directory.Applied {
			t.Error(a, err)
		}
	})
}

// TestOutbox_Feed: what is read from sources gets into the log in order, each position with or after the
// batches before it, and none is taken beyond the bound.
func TestOutbox_Feed(t *testing.T) {
	const records = 300
	with(t, Options{MaxBytes: 50_000}, func(t *testing.T, o *Outbox, l *leader) {
		l.fault(func(_ context.Context, attempt int) (bool, error) {
			return attempt%5 == 0, []error{nil, cluster.ErrNoLeader, cluster.ErrUnknownOutcome, nil}[attempt%4]
		})
		ended := make(chan error, 3*records)
		var sources sync.WaitGroup
		for _, source := range []string{"x", "y", "z"} {
			sources.Go(func() {
				for n := int64(1); n <= records; n++ {
					seq := n - n/10
					batches := []directory.Batch{store(source+"-1", seq, 5), store(source+"-2", seq, 5)}
					if n%10 == 0 {
						batches = nil // a record without any
					}
					if err := o.Feed(source, []directory.Position{{Source: source, Next: n}}, batches,
						func(err error) { ended <- err }); err != nil {
						t.Error(err)
					}
					if f := o.Stats(); f.Bytes > f.MaxBytes {
						t.Errorf("%+v", f)
					}
					at := l.dir.Position(source)
					l.Len() // Waits for the entry that advanced the position, which applies its batches afterwards.
					for _, s := range l.dir.Streams() {
						if strings.HasPrefix(s.Instance, source) && s.Seq < at-at/10 {
							t.Errorf("%s is read up to %d, and %s up to %d", source, at, s.Instance, s.Seq)
						}
					}
				}
			})
		}
		sources.Wait()
		for range 3 * records {
			if err := <-ended; err != nil {
				t.Error(err)
			}
		}
		for _, source := range []string{"x", "y", "z"} {
			if at := l.dir.Position(source); at != records {
				t.Errorf("%s is read up to %d", source, at)
			}
		}
		if c := l.dir.BatchStats(); c.Applied != 3*2*records*9/10 || c.Late+c.Refused != 0 {
			t.Errorf("%+v", c)
		}
	})
}
