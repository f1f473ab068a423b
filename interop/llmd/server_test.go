package main

import (
	"encoding/binary"
	"encoding/hex"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"

	"lukechampine.com/blake3"
)

const (
	chunkSize = 256
	oneRank   = 1<<24 | 1<<8 // kv_rank of a model on one GPU
)

// server is a fake MP server, which only reports cache events.
type server struct {
	id  string
	seq int
	r   *replicas
}

// register registers a new server, whose HTTP port answers every request with 404.
func (r *replicas) register(t *testing.T, id string) *server {
	t.Helper()
	port := httptest.NewServer(http.NotFoundHandler())
	t.Cleanup(port.Close)
	r.post(t, "/instances",
		map[string]any{"instance_id": id, "ip": "127.0.0.1", "http_port": port.Listener.Addr().(*net.TCPAddr).Port})
	return &server{id: id, r: r}
}

type object struct {
	Hash  string `json:"chunk_hash_hex"`
	Model string `json:"model_name"`
	Rank  int    `json:"kv_rank"`
	Salt  string `json:"cache_salt"`
}

type entry struct {
	Key    object   `json:"key"`
	Size   int      `json:"size_bytes"`
	Tokens []uint32 `json:"token_ids"`
	Offset int      `json:"token_offset"`
}

// backends has the name of each tier's backend.
var backends = map[string]string{"l1": "dram", "l2": "fs"}

// tell reports one event, "store" or "delete", of all chunks of a prompt.
func (s *server) tell(t *testing.T, event, tier string, q question) {
	t.Helper()
	s.seq++
	s.r.post(t, "/events", map[string]any{"batches": []any{map[string]any{
		"instance_id": s.id, "incarnation": 1, "seq": s.seq, "event_type": event, "tier": tier,
		"backend": backends[tier], "entries": chunks(event, q),
	}}})
}

// chunks returns the entries that LMCache sends for a prompt. A chunk's hash covers its parent's hash and its tokens.
func chunks(event string, q question) (entries []entry) {
	parent := blake3.Sum256(make([]byte, 12))
	for at := 0; at+chunkSize <= len(q.TokenIDs); at += chunkSize {
		tokens := q.TokenIDs[at : at+chunkSize]
		text := parent[:]
		for _, id := range tokens {
			text = binary.BigEndian.AppendUint32(text, id)
		}
		parent = blake3.Sum256(text)
		e := entry{Key: object{hex.EncodeToString(parent[:]), stored, oneRank, q.Salt}, Offset: -1, Tokens: []uint32{}}
		if event == "store" {
			e.Size, e.Tokens, e.Offset = 1<<20, tokens, at
		}
		entries = append(entries, e)
	}
	return entries
}
