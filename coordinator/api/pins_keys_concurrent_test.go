package api

import (
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// The release of a prompt's last chunk briefly changes the counts of the chunks before it, which others share.
//
//test:tier gate
func TestKeys_ConcurrentReleasesInPartsLeaveNoPin(t *testing.T) {
	withCluster(t, replicas{}, 3, func(t *testing.T, c *replicas) {
		mustSend(t, c.all[0], "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`)
		leader, followers := c.leaderAndFollowers()
		for _, follower := range followers {
			c.net.Delay(leader.id, follower.id, time.Millisecond, time.Millisecond)
		}
		var clients sync.WaitGroup
		for i := range uint32(4) {
			prompt := append(sequence(8), i, i, i, i)
			named := (&variantFleet{replicas: c}).chunksOf(prompt)
			random := rand.New(rand.NewPCG(uint64(i), 1))
			send := func(method, path, body string) {
				time.Sleep(time.Duration(random.IntN(12)) * time.Millisecond)
				if got := leader.send(t, method, path, body); got.Code != 200 {
					t.Errorf("%s %s: got %d %s, want 200", method, body, got.Code, got.Body)
				}
			}
			clients.Go(func() {
				for range 100 {
					send("POST", "/cache/pins", promptBody(prompt, ""))
					for part := range slices.Chunk(named, 2) {
						send("DELETE", "/cache/pins?must_be_pinned=true", keysBody(part, ""))
					}
				}
			})
		}
		clients.Wait()
		for i, hash := range (&variantFleet{replicas: c}).chunksOf(sequence(8)) {
			if got := leader.dir.Pinned(chunks.Key{Hash: hash, Model: "m", Rank: chunks.KVRank(2, 0)}); got != 0 {
				t.Errorf("got the count %d for chunk %d, want 0", got, i)
			}
		}
	})
}

func TestKeys_ReleaseWaitsForTheUnnamedChunksThatItChanges(t *testing.T) {
	withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
		named := f.chunksOf(sequence(12))
		mustSend(t, r, "POST", "/cache/pins", promptBody(sequence(12), ""))
		end, err := r.api.keyReleases.Await(t.Context(), struct{}{}, string(named[0]))
		if err != nil {
			t.Fatal(err)
		}
		began := time.Now()
		time.AfterFunc(10*time.Second, end)
		mustSend(t, r, "DELETE", "/cache/pins?must_be_pinned=true", keysBody(named[2:], ""))
		if took := time.Since(began); took < 10*time.Second {
			t.Errorf("the release ended after %v, during another's turn for the first chunk", took)
		}
	})
}

func TestKeys_WaitingReleasesLeaveConnectionsForOtherCommands(t *testing.T) {
	withCluster(t, replicas{}, 3, func(t *testing.T, c *replicas) {
		mustSend(t, c.all[0], "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`)
		leader, followers := c.leaderAndFollowers()
		named := (&variantFleet{replicas: c}).chunksOf(sequence(4))
		end, err := leader.api.keyReleases.Await(t.Context(), struct{}{}, string(named[0]))
		if err != nil {
			t.Fatal(err)
		}
		var releases sync.WaitGroup
		for range 300 {
			releases.Go(func() {
				if got := followers[0].send(t, "DELETE", "/cache/pins", keysBody(named, "")); got.Code != 200 {
					t.Errorf("release: got %d %s, want 200", got.Code, got.Body)
				}
			})
		}
		time.Sleep(time.Second)

		began := time.Now()
		got := followers[0].send(t, "POST", "/cache/delete", promptBody(sequence(4), `,"instance_id":"unknown"`))
		if took := time.Since(began); got.Code != 404 || took > time.Second {
			t.Errorf("delete: got %d %s after %v, want the leader's 404 at once", got.Code, got.Body, took)
		}
		end()
		releases.Wait()
	})
}

// Counts are shared, so only the error can tell a client that a retry is safe.
func TestKeys_InterruptedWaitSaysThatNothingWasReleased(t *testing.T) {
	withCluster(t, replicas{}, 3, func(t *testing.T, c *replicas) {
		mustSend(t, c.all[0], "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`)
		leader, followers := c.leaderAndFollowers()
		for _, follower := range followers {
			c.net.Delay(leader.id, follower.id, 10*time.Millisecond, 0)
		}
		named := (&variantFleet{replicas: c}).chunksOf(sequence(4))
		end, err := leader.api.keyReleases.Await(t.Context(), struct{}{}, string(named[0]))
		if err != nil {
			t.Fatal(err)
		}
		time.AfterFunc(commandTimeout-time.Millisecond, end) // The deadline passes while the release reads the pins.
		got := leader.send(t, "DELETE", "/cache/pins", keysBody(named, ""))
		if got.Code != 503 || !strings.Contains(got.Body.String(), "nothing was released") {
			t.Errorf("got %d %s, want 503", got.Code, got.Body)
		}
	})
}

func TestKeys_WaitingReleasesEndSoonWithoutAQuorum(t *testing.T) {
	withCluster(t, replicas{}, 3, func(t *testing.T, c *replicas) {
		mustSend(t, c.all[0], "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`)
		leader, _ := c.leaderAndFollowers()
		named := (&variantFleet{replicas: c}).chunksOf(sequence(4))
		end, err := leader.api.keyReleases.Await(t.Context(), struct{}{}, string(named[0]))
		if err != nil {
			t.Fatal(err)
		}
		began := time.Now()
		var releases sync.WaitGroup
		for range 30 {
			releases.Go(func() {
				got := leader.send(t, "DELETE", "/cache/pins", keysBody(named, ""))
				if took := time.Since(began); got.Code != 503 || took > 15*time.Second {
					t.Errorf("got %d %s after %v, want 503 within 15s", got.Code, got.Body, took)
				}
			})
		}
		synctest.Wait()
		c.isolateAll()
		end()
		releases.Wait()
	})
}
