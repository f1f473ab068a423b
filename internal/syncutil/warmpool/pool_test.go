package warmpool

import (
	"runtime"
	"testing"
)

func TestPool_KeepsOneSmallValueAcrossCollections(t *testing.T) {
	var p Pool[int]
	large, first, second := new(1), new(2), new(3)
	p.Put(large, MaxWarmBytes+1)
	p.Put(first, MaxWarmBytes)
	p.Put(second, 1)
	runtime.GC()
	runtime.GC()
	if kept, fresh := p.Get(), p.Get(); kept != first || *fresh != 0 {
		t.Errorf("got %d and %d, want %d and a new value", *kept, *fresh, *first)
	}
}
