package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/testutil/leaks"
	"github.com/kvctrl/kvctrl/registry"
)

// fill sets every field in v to a nonzero value, which it derives from the counter n.
func fill(v reflect.Value, n *int) {
	*n++
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			laterFields := []string{"Unverified", "Warnings", "Remaining", "Plugin", "ReleasesPins", "SeparatesScopes",
				"PluginProtocol", "RegistrationID", "Options"}
			if slices.Contains(laterFields, v.Type().Field(i).Name) {
				// A field of a later level must not advance the counter, or the values of older levels would change.
				fill(v.Field(i), new(*n))
				continue
			}
			fill(v.Field(i), n)
		}
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fill(v.Elem(), n)
	case reflect.Slice:
		if v.Type() == reflect.TypeFor[registry.Bitmap]() {
			v.SetBytes([]byte{3}) // both keys are evicts
			return
		}
		v.Set(reflect.MakeSlice(v.Type(), 2, 2))
		fill(v.Index(0), n)
		fill(v.Index(1), n)
	case reflect.Array:
		for i := range v.Len() {
			fill(v.Index(i), n)
		}
	case reflect.String:
		switch v.Type() {
		case reflect.TypeFor[registry.CommandKind]():
			v.SetString(string(registry.CommandPin))
		case reflect.TypeFor[registry.EventState]():
			v.SetString(string(registry.EventFailed))
		case reflect.TypeFor[registry.MarkKind]():
			v.SetString(string(registry.MarkMoved))
		default:
			v.SetString(fmt.Sprintf("text-%d", *n))
		}
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Int, reflect.Int64:
		v.SetInt(int64(*n))
	case reflect.Uint8, reflect.Uint32, reflect.Uint64:
		v.SetUint(uint64(*n) % 256)
	default:
		panic("fill: " + v.Type().String())
	}
}

// filled returns a T without zero fields, so that a round trip reveals any field that an encoder omits.
func filled[T any]() T {
	var v T
	n := 0
	fill(reflect.ValueOf(&v).Elem(), &n)
	return v
}

func TestMain(m *testing.M) { leaks.Main(m) }

// newFSM returns an FSM with a small index, and the list of errors that it passes to OnFatal.
func newFSM(t testing.TB) (*FSM, *[]error) {
	t.Helper()
	var fatal []error
	return New(Options{
		Registry: registry.Options{Shards: 4},
		OnFatal:  func(err error) { fatal = append(fatal, err) },
	}), &fatal
}

func command(index uint64, entry []byte) *raft.Log {
	return &raft.Log{Index: index, Term: 1, Type: raft.LogCommand, Data: entry}
}

// sink is a raft.SnapshotSink in memory that fails after limit bytes.
type sink struct {
	bytes.Buffer
	limit             int // 0: none
	closed, cancelled bool
	closeErr          error
}

var errDiskFull = errors.New("no space left on device")

func (s *sink) Write(p []byte) (int, error) {
	if s.limit > 0 && s.Len()+len(p) > s.limit {
		return 0, errDiskFull
	}
	return s.Buffer.Write(p)
}
func (s *sink) ID() string    { return "1-1-1" }
func (s *sink) Close() error  { s.closed = true; return s.closeErr }
func (s *sink) Cancel() error { s.cancelled = true; return nil }

// persist returns an encoded snapshot of f.
func persist(t testing.TB, f *FSM) []byte {
	t.Helper()
	snap, err := f.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	defer snap.Release()
	var s sink
	if err := snap.Persist(&s); err != nil || !s.closed || s.cancelled {
		t.Fatalf("Persist() = %v with closed = %t, cancelled = %t, want nil, true and false",
			err, s.closed, s.cancelled)
	}
	return s.Bytes()
}

func restore(f *FSM, b []byte) error { return f.Restore(io.NopCloser(bytes.NewReader(b))) }

// newPopulatedFSM returns an FSM that has applied a generated log.
func newPopulatedFSM(t testing.TB, seed uint64, entries int) *FSM {
	t.Helper()
	f, fatal := newFSM(t)
	f.ApplyBatch(generateLog(seed, entries))
	if len(*fatal) != 0 {
		t.Fatal(*fatal)
	}
	return f
}

// withoutHints clears what a snapshot does not keep.
func withoutHints(workers []registry.WorkerInfo) []registry.WorkerInfo {
	for i := range workers {
		workers[i].Rival = ""
	}
	return workers
}

// checkSameState compares the digests of two FSMs, and also their query results, in case the digest misses a
// difference.
func checkSameState(t testing.TB, got, want *FSM) {
	t.Helper()
	a, b := got.Registry(), want.Registry()
	if a.Digest() != b.Digest() || got.Applied() != want.Applied() {
		t.Errorf("got digest %x at %d, want %x at %d", a.Digest(), got.Applied(), b.Digest(), want.Applied())
	}
	if got, want := withoutHints(a.Workers("")), withoutHints(b.Workers("")); !reflect.DeepEqual(got, want) {
		t.Errorf("workers = %+v, want %+v", got, want)
	}
	var all registry.EventFilter
	if got, want := a.Events(all, 100), b.Events(all, 100); !reflect.DeepEqual(got, want) {
		t.Errorf("events = %+v, want %+v", got, want)
	}
	if got, want := a.Members(), b.Members(); !slices.Equal(got, want) {
		t.Errorf("members = %+v, want %+v", got, want)
	}
	for i := range uint64(generatedKeys) {
		k := scatteredKey(i)
		x, y := a.Holders(k), b.Holders(k)
		if len(x) != len(y) {
			t.Fatalf("key %x: got holders %v, want %v", k, x, y)
		}
		for _, h := range x {
			if !slices.Contains(y, h) {
				t.Fatalf("key %x: got holders %v, want %v", k, x, y)
			}
		}
	}
}

func randomKeys(seed, n int) []registry.Key {
	rng := rand.New(rand.NewPCG(uint64(seed), 9))
	keys := make([]registry.Key, n)
	for i := range keys {
		keys[i] = registry.Key(rng.Uint64())
	}
	return keys
}
