package servers

import (
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
)

// These tests check to which server and adapter eviction sends each delete. They use the scripted fleet, in which a
// chunk's hash has two digits, so storing "0102" stores the chunks 01 and 02. Each key takes 100 bytes.
//
// A delete request is written as "SERVER ADAPTER: CHUNK/GROUP ...", and semicolons separate requests. For example,
// "b fs: 02/0" asks the adapter fs of server b to delete chunk 02 in object group 0. A request names the adapter only
// if the server has several.

func TestEvict_TargetsServerThatMountsThePool(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, eachSecond, "a", "b", "c", "gone")
		diskOfB := chunks.Holder{Instance: "b", Backend: "fs"}
		f.store(chunks.Holder{Instance: "a", Backend: "fs"}, "t", "0102")
		f.store(diskOfB, "t", "02")
		secondGroup := chunks.Family{Salt: "t", Group: 2}
		f.report(diskOfB, directory.Store, secondGroup,
			chunks.Run{Ranks: firstRank, Size: keyBytes, Hashes: []byte("03")})
		f.store(chunks.Holder{Instance: "gone", Backend: "fs"}, "t", "04")
		f.store(chunks.Holder{Instance: "gone", Backend: "s3", Shared: true}, "t", "05")
		f.store(chunks.Holder{Instance: "b", Backend: "nfs", Shared: true}, "t", "06")

		// Once "gone" has left, no server can delete chunk 04 from its disk. Server c can delete chunk 05, because
		// it mounts the same bucket.
		f.deregister("gone")
		f.declareAdapter(chunks.Holder{Instance: "c", Backend: "s3", Shared: true}, 1)

		// A pin protects a key in every object group, so chunks 01 and 03 both stay.
		f.pin(tenantKey("01"), tenantKey("03"))

		f.commit(mpfsm.EncodeDefaultQuota(0))
		defer f.lead()()
		f.wantDeletesAfter(10*time.Second, "everything that can be deleted",
			"a: 02/0; b fs: 02/0; b nfs: 06/0; c: 05/0")
	})
}

// Two chunks with two ranks on two adapters make eight copies. The ratio asks for only two of them, but eviction rounds
// up to all four copies of the older chunk.
func TestEvict_DeletesAllRanksAndCopiesOfAChunk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const worldSize, bothRanks = 2, 0b11
		f := newFleet(t, Eviction{Interval: time.Second, Ratio: 0.3, Watermark: 1}, "a")
		for _, backend := range []string{"fs", "s3"} {
			f.report(chunks.Holder{Instance: "a", Backend: backend}, directory.Store,
				chunks.Family{Salt: "t", Ranks: chunks.KVRank(worldSize, 0)},
				chunks.Run{Ranks: bothRanks, Size: keyBytes, Hashes: []byte("0102")})
		}
		f.commit(mpfsm.EncodeQuota("t", 5*keyBytes))
		defer f.lead()()
		f.wantDeletesAfter(10*time.Second, "a third of eight copies", "a fs: 01/0 01/0; a s3: 01/0 01/0")
	})
}

// The server that stored a chunk deletes it if it can. Otherwise, any server that mounts the pool does.
func TestEvict_PrefersWriterInSharedPool(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const numChunks = 7
		f := newFleet(t, Eviction{Interval: 5 * time.Second, Ratio: 1, Watermark: 1}, "a", "b", "c", "gone")
		for writer, hashes := range map[string]string{"a": "010203", "b": "0405", "c": "06", "gone": "07"} {
			f.store(chunks.Holder{Instance: writer, Backend: "s3", Shared: true}, "t", hashes)
		}
		// Two writers can no longer delete in the bucket: one leaves, and the other switches to a disk.
		f.deregister("gone")
		f.declareAdapter(chunks.Holder{Instance: "b", Backend: "fs"}, 0)

		f.commit(mpfsm.EncodeQuota("t", 0))
		defer f.lead()()
		time.Sleep(10 * time.Second)
		synctest.Wait()

		requests := f.takeDeletes()
		requestsTo := map[string]string{}
		for request := range strings.SplitSeq(requests, "; ") {
			server := request[:1]
			requestsTo[server] += request
		}
		for hash, writer := range map[string]string{"01": "a", "02": "a", "03": "a", "06": "c"} {
			if !strings.Contains(requestsTo[writer], hash) {
				t.Errorf("%s does not delete %s", writer, hash)
			}
		}
		if numDeleted := strings.Count(requests, "/0"); requestsTo["b"] != "" || numDeleted != numChunks {
			t.Errorf("got requests %s, want %d deletes, and none on b", requests, numChunks)
		}
	})
}

func TestEvict_FailingAdapterDoesNotBlockOtherAdapter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, eachSecond, "a")
		disk := chunks.Holder{Instance: "a", Backend: "fs"}
		f.store(chunks.Holder{Instance: "a", Backend: "s3"}, "t", "0102")
		f.store(disk, "t", "03040506")
		f.commit(mpfsm.EncodeQuota("t", 2*keyBytes))
		f.servers["a"].respond = func(w http.ResponseWriter, _ *http.Request) bool {
			if strings.HasPrefix(f.latestDelete("a"), "a s3") {
				w.WriteHeader(http.StatusNotFound)
				return true
			}
			return false
		}
		defer f.lead()()

		// The first round takes the older half of the six chunks, and its request to s3 fails.
		f.wantDeletesAfter(2*time.Second, "the first round", "a fs: 03/0; a s3: 01/0 02/0")
		f.reportDeletes(disk, "03")
		// The next round passes over the older chunks in s3.
		f.wantDeletesAfter(10*time.Second, "while s3 is suspended", "a fs: 04/0")
	})
}
