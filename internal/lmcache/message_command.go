package lmcache

import (
	"encoding/binary"
	"strconv"

	"github.com/kvctrl/kvctrl/internal/encoding/msgpack"
)

// Commands to a worker, and its responses.
type (
	ClearWorkerMsg struct {
		WorkerEventID string `wire:"worker_event_id"`
		Location      string `wire:"location"`
		// TimeLimit is the number of milliseconds after which the engine plugin stops clearing a disk, and responds.
		TimeLimit int64 `wire:"kvctrl_time_limit_ms,optional" omit:"zero"`
	}
	PinWorkerMsg struct {
		WorkerEventID string  `wire:"worker_event_id"`
		Location      string  `wire:"location"`
		Tokens        []Token `wire:"tokens"`
	}
	CompressWorkerMsg struct {
		WorkerEventID string   `wire:"worker_event_id"`
		Method        string   `wire:"method"`
		Location      string   `wire:"location"`
		Tokens        *[]Token `wire:"tokens,optional"` // nil is sent as nil
	}
	DecompressWorkerMsg CompressWorkerMsg
	MoveWorkerMsg       struct {
		WorkerEventID string    `wire:"worker_event_id"`
		OldPosition   string    `wire:"old_position"`
		NewPosition   [2]string `wire:"new_position"` // target's peer_init_url, location
		Tokens        *[]Token  `wire:"tokens,optional"`
		Copy          *bool     `wire:"copy,optional" missing:"true"`
		// DestInstance and DestWorker name the destination. The engine plugin passes them on with the transfer, which
		// any other worker with the plugin rejects.
		DestInstance string `wire:"kvctrl_destination_instance,optional" omit:"zero"`
		DestWorker   int64  `wire:"kvctrl_destination_worker,optional" omit:"zero"`
		// PromptDigest tells the engine plugin whose pin to end, because Tokens may be only the start of the prompt.
		PromptDigest string `wire:"kvctrl_prompt,optional" omit:"zero"`
	}
	HealthWorkerMsg struct {
		WorkerEventID string `wire:"worker_event_id"`
	}
	CheckFinishWorkerMsg HealthWorkerMsg

	ClearWorkerRetMsg struct {
		NumTokens int64 `wire:"num_tokens"`
	}
	PinWorkerRetMsg struct {
		NumTokens int64 `wire:"num_tokens"`
		// Limited is true if the engine plugin has cut the pin short, because pins may take only half of a cache.
		Limited bool `wire:"kvctrl_limited,optional" omit:"zero"`
		// LongerTTL is what remains of the prompt's earlier pin in milliseconds, or -1 if that does not expire. It is 0
		// unless the engine plugin has kept that expiry, because the command asked for less.
		LongerTTL int64 `wire:"kvctrl_longer_ttl_ms,optional" omit:"zero"`
		// Pins is the engine plugin's response to a listing, in JSON.
		Pins string `wire:"kvctrl_pins,optional" omit:"zero"`
	}
	CompressWorkerRetMsg struct {
		NumTokens int64 `wire:"num_tokens"`
		// EndedPin is true if the engine plugin has ended the pin of the command's prompt.
		EndedPin bool `wire:"kvctrl_ended_pin,optional" omit:"zero"`
		// PinnedTokens is how many of the first NumTokens tokens the engine plugin has left as they were, because the
		// pins of other prompts cover them.
		PinnedTokens int64 `wire:"kvctrl_pinned_tokens,optional" omit:"zero"`
	}
	DecompressWorkerRetMsg ClearWorkerRetMsg
	MoveWorkerRetMsg       CompressWorkerRetMsg
	HealthWorkerRetMsg     struct {
		ErrorCode int64 `wire:"error_code" alias:"alive"`
	}
	CheckFinishWorkerRetMsg struct {
		Status string `wire:"status"`
	}
)

func (*ClearWorkerMsg) Type() string          { return "ClearWorkerMsg" }
func (*PinWorkerMsg) Type() string            { return "PinWorkerMsg" }
func (*CompressWorkerMsg) Type() string       { return "CompressWorkerMsg" }
func (*DecompressWorkerMsg) Type() string     { return "DecompressWorkerMsg" }
func (*MoveWorkerMsg) Type() string           { return "MoveWorkerMsg" }
func (*HealthWorkerMsg) Type() string         { return "HealthWorkerMsg" }
func (*CheckFinishWorkerMsg) Type() string    { return "CheckFinishWorkerMsg" }
func (*ClearWorkerRetMsg) Type() string       { return "ClearWorkerRetMsg" }
func (*PinWorkerRetMsg) Type() string         { return "PinWorkerRetMsg" }
func (*CompressWorkerRetMsg) Type() string    { return "CompressWorkerRetMsg" }
func (*DecompressWorkerRetMsg) Type() string  { return "DecompressWorkerRetMsg" }
func (*MoveWorkerRetMsg) Type() string        { return "MoveWorkerRetMsg" }
func (*HealthWorkerRetMsg) Type() string      { return "HealthWorkerRetMsg" }
func (*CheckFinishWorkerRetMsg) Type() string { return "CheckFinishWorkerRetMsg" }

// Token is a token id in a command: any integer that MessagePack supports, from -2^63 to
// 2^64-1. No model has ids above 2^32, but a controller forwards token IDs unchanged.
//
// The hash functions take []int64 instead, for speed; their callers reduce larger ids
// first.
type Token struct {
	bits [8]byte // little-endian; the alignment of a uint64 would almost double the size of a prompt
	over bool    // bits is the number itself, from 2^63 to 2^64-1
}

func (t *Token) set(bits uint64, over bool) {
	binary.LittleEndian.PutUint64(t.bits[:], bits)
	t.over = over
}

func (t *Token) uint64() uint64 { return binary.LittleEndian.Uint64(t.bits[:]) }

// LargeTokenOf returns v, which may be above 2^63-1, as a Token.
func LargeTokenOf(v uint64) (t Token) {
	t.set(v, v > 1<<63-1)
	return t
}

// TokensOf returns ids as Tokens.
func TokensOf(ids ...int64) []Token {
	out := make([]Token, len(ids))
	for i, v := range ids {
		out[i].set(uint64(v), false)
	}
	return out
}

// Int64 returns the id, and false if it is above 2^63-1.
func (t Token) Int64() (int64, bool) { return int64(t.uint64()), !t.over }

// Equal reports whether both are the same integer.
func (t Token) Equal(u Token) bool { return t == u }

func (t Token) String() string {
	if t.over {
		return strconv.FormatUint(t.uint64(), 10)
	}
	return strconv.FormatInt(int64(t.uint64()), 10)
}

// Append appends the token's MessagePack form, which is unique to it.
func (t Token) Append(dst []byte) []byte {
	if t.over {
		return msgpack.AppendUint(dst, t.uint64())
	}
	return msgpack.AppendInt(dst, int64(t.uint64()))
}
