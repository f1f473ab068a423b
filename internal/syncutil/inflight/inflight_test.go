package inflight

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestGate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var g Gate
		for range 2 {
			if !g.Enter() {
				t.Fatal("refused while open")
			}
		}
		g.Leave()
		g.Close()
		if g.Enter() {
			t.Error("admitted after Close")
		}
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		if left := g.Wait(ctx); left != 1 {
			t.Errorf("%d left, want 1", left)
		}
		done := make(chan int)
		for range 2 {
			go func() { done <- g.Wait(context.Background()) }()
		}
		synctest.Wait()
		g.Leave()
		for range 2 {
			if left := <-done; left != 0 {
				t.Errorf("%d left, want 0", left)
			}
		}
	})
}
