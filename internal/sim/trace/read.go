package trace

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/zeebo/xxh3"
)

// DefaultChunkSize is LMCache's default number of tokens per chunk.
const DefaultChunkSize = 256

const (
	maxPromptTokens = 1 << 24
	// maxRequests keeps the IDs of nodes within 32 bits.
	maxRequests = 200_000_000
	noSession   = -1
)

// Format holds the properties that a request trace does not state. Each field that is zero is detected, or has a
// default. Lookup logs need none of them.
type Format struct {
	BlockSize int           // tokens per hash ID
	TimeUnit  time.Duration // of numeric timestamps
	ChunkSize int           // tokens per chunk
	Turns     Turns
}

// kind is a family of input formats. All inputs of a trace must be of one kind.
type kind string

const (
	lookupLog kind = "a lookup log"
	// requestTrace is Mooncake's format, with the variations of Qwen-Bailian and AIPerf.
	requestTrace kind = "a request trace"
	// conversationTrace is kv-cache-tester's format, with one object per conversation.
	conversationTrace kind = "a trace of whole conversations"
)

// row is a request as the input has it.
type row struct {
	Request
	timestamp    float64 // in the input's unit; Unix seconds if isDate; milliseconds since the last turn if isDelay
	order        int32   // position in the input
	file, line   int32
	outputLength int32 // 0 if the row has none
	blocks       int32
	firstBlock   blockID

	isDate, isDelay bool
	hasDecimals     bool // the timestamp is written with a decimal point
}

// root is the root of a prefix tree. Prompts below different roots share nothing.
type root struct {
	model     string
	blockSize int // 0 if the input does not state it
	scope     int // the number of the conversation, if hash IDs are valid only within it
}

// reader collects the rows of all inputs.
type reader struct {
	trace Trace
	kind  kind
	files []string
	rows  []row

	tree       tree
	roots      map[root]int32 // the values are nodes
	rootModels map[int32]rootModel
	models     map[Model]int32 // by name and chunk size
	servers    map[string]int32
	sessions   map[string]int32
	sessionIDs int32 // the number of conversations that the input identifies

	isAIPerf, isQwenBailian bool

	lookups map[uint64]struct{} // fingerprints of request IDs with their prompts
	repeats int                 // lookups whose fingerprint had been seen before

	subagents int // that were skipped
}

type rootModel struct {
	model     int32
	blockSize int
}

func newReader(format Format) *reader {
	format.ChunkSize = cmp.Or(format.ChunkSize, DefaultChunkSize)
	return &reader{
		trace: Trace{Format: format}, tree: tree{children: map[edge]int32{}},
		roots: map[root]int32{}, rootModels: map[int32]rootModel{}, models: map[Model]int32{},
		servers: map[string]int32{}, sessions: map[string]int32{}, lookups: map[uint64]struct{}{},
	}
}

// Read reads one request trace or lookup log. The JSON objects may also be indented, or be the elements of an array.
// The text may be UTF-8 or UTF-16, and may be compressed with gzip, zstd or bzip2.
//
// If a property of Format is neither given nor evident, the error names the flag that sets it.
func Read(input io.Reader, format Format) (*Trace, error) {
	r := newReader(format)
	if err := r.read(input, file{path: "trace", server: "trace"}); err != nil {
		return nil, err
	}
	return r.finish()
}

func (r *reader) notef(format string, args ...any) {
	r.trace.Notes = append(r.trace.Notes, fmt.Sprintf(format, args...))
}

// place returns the file and line of a row.
func (r *reader) place(at *row) string { return fmt.Sprintf("%s: line %d", r.files[at.file], at.line) }

// server returns the index of a server, which it adds if necessary.
func (r *reader) server(name string) int32 {
	index, known := r.servers[name]
	if !known {
		index = int32(len(r.trace.Servers))
		r.servers[name] = index
		r.trace.Servers = append(r.trace.Servers, name)
	}
	return index
}

// read adds the rows of one file.
func (r *reader) read(input io.Reader, f file) error {
	text, err := decodeText(input)
	if err != nil {
		return fmt.Errorf("%s: %w", f.path, err)
	}
	defer text.Close()
	r.files = append(r.files, f.path)
	objects := scanner{source: text, line: 1}
	var rec record
	parse := func(c *cursor) { rec.parse(c, false) }
	for {
		line, err := objects.next(parse)
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case errors.Is(err, errIncomplete) && (f.inDirectory || r.kind == lookupLog) && objects.onLastLine():
			// The server is writing this line, or was killed while it did.
			r.notef("%s: the last line is incomplete, and was skipped", f.path)
			return nil
		case err == nil:
			err = r.add(&rec, f, row{file: int32(len(r.files) - 1), line: int32(line)})
		}
		if err != nil {
			return fmt.Errorf("%s: line %d: %w", f.path, line, err)
		}
	}
}

// add adds the requests of a record. at has the record's place.
func (r *reader) add(rec *record, f file, at row) error {
	kind := requestTrace
	switch {
	case rec.blocksField == "chunk_hashes":
		kind = lookupLog
	case rec.blocksField == "" && bytes.HasPrefix(rec.requests, []byte("[")):
		kind = conversationTrace
	case rec.blocksField == "":
		field := "hash_ids"
		if f.inDirectory || r.kind == lookupLog {
			field = "chunk_hashes"
		}
		return fmt.Errorf("%s is missing, so the input does not say which prompts share a prefix; %s", field,
			wantFormat)
	}
	if r.kind == "" && len(r.trace.Servers) > 0 { // A log directory was named, even if it is empty.
		r.kind = lookupLog
	}
	r.kind = cmp.Or(r.kind, kind)
	if r.kind != kind {
		return fmt.Errorf("this is %s, which cannot be combined with %s", kind, r.kind)
	}
	switch kind {
	case lookupLog:
		at.Server = r.server(f.server)
		return r.addLookup(rec, at)
	case conversationTrace:
		return r.addConversation(rec, at)
	}
	return r.addRequest(rec, at)
}

func (r *reader) addLookup(rec *record, at row) error {
	chunkSize, err := rec.blockSize.tokens("chunk_size")
	if err != nil {
		return err
	}
	at.Session = noSession
	added, err := r.addRow(rec, at, "seq_len", root{model: rec.model.text(), blockSize: chunkSize})
	if err != nil {
		return err
	}
	if len(rec.blocks)*chunkSize > int(added.Length) {
		return fmt.Errorf("seq_len is %d, which is too short for %d chunk_hashes of %d tokens", added.Length,
			len(rec.blocks), chunkSize)
	}
	if model := &r.trace.Models[added.Model]; model.ChunkBytes == 0 {
		model.ChunkBytes = rec.chunkBytes()
	}
	if id := rec.requestID.unquoted(); len(id) > 0 {
		distinct := len(r.lookups)
		r.lookups[xxh3.HashSeed(id, uint64(added.leaf))] = struct{}{}
		if len(r.lookups) == distinct {
			r.repeats++
		}
	}
	return nil
}

func (r *reader) addRequest(rec *record, at row) error {
	r.isQwenBailian = r.isQwenBailian || rec.parentChat != nil
	hasAIPerfFields := rec.session != nil && (rec.delay != nil || rec.group != nil)
	r.isAIPerf = r.isAIPerf || hasAIPerfFields
	if rec.blockSize != nil && r.trace.BlockSize == 0 {
		var err error
		if r.trace.BlockSize, err = rec.blockSize.tokens("block_size"); err != nil {
			return err
		}
	}
	at.Session = noSession
	switch id := rec.session.text(); {
	case id != "":
		_, isFollowUp := r.sessions[id]
		at.isDelay = isFollowUp && rec.timestamp == nil && rec.delay != nil
		at.Session = r.session(id, id)
	case rec.chat != nil && rec.parentChat != nil:
		at.Session = r.session(rec.chat.text(), rec.parentChat.text())
	}
	_, err := r.addRow(rec, at, "input_length", root{model: rec.model.text()})
	return err
}

// session assigns id to the same conversation as the ID continued, or to a new conversation if that ID is unknown. It
// returns the conversation's number.
func (r *reader) session(id, continued string) int32 {
	session, known := r.sessions[continued]
	if !known {
		session = r.sessionIDs
		r.sessionIDs++
	}
	r.sessions[id] = session
	return session
}

func (r *reader) addConversation(rec *record, at row) error {
	blockSize, err := rec.blockSize.tokens("block_size")
	if err != nil {
		return err
	}
	at.Session = r.sessionIDs
	r.sessionIDs++
	scope := int(r.sessionIDs)
	if rec.hashScope.text() == "global" {
		scope = 0
	}
	var request record
	number := 0
	c := cursor{text: rec.requests}
	c.elements(']', func() {
		number++
		if c.peek() != '{' {
			c.fail("an object")
			return
		}
		request.parse(&c, true)
		switch {
		case request.requests != nil:
			r.subagents++ // Producers disagree on the meaning of their timestamps.
		case request.blocksField == "":
			c.err = errors.New("hash_ids is missing")
		default:
			below := root{model: request.model.text(), blockSize: blockSize, scope: scope}
			_, c.err = r.addRow(&request, at, "in", below)
		}
	})
	if c.err != nil {
		return fmt.Errorf("request %d of the conversation: %w", number, c.err)
	}
	return nil
}

// addRow completes a row with the fields that all formats have, and adds it.
func (r *reader) addRow(rec *record, at row, lengthField string, below root) (*row, error) {
	if rec.invalidBlocks != nil {
		return nil, rec.invalidBlocks
	}
	if len(r.rows) == maxRequests || len(rec.blocks) > maxPromptTokens {
		return nil, fmt.Errorf("the limits are %d requests and %d hashes per request", maxRequests, maxPromptTokens)
	}
	length, err := rec.length.tokens(lengthField)
	if err != nil {
		return nil, err
	}
	if output, ok := rec.outputLength.number(); ok && output > 0 {
		at.outputLength = int32(min(output, maxPromptTokens))
	}
	if err := at.parseTime(rec); err != nil {
		return nil, err
	}
	rootNode := r.root(below)
	at.Length = int32(length)
	at.Model = r.rootModels[rootNode].model
	at.order = int32(len(r.rows))
	at.leaf = r.tree.insert(rootNode, rec.blocks)
	at.blocks = int32(len(rec.blocks))
	if at.blocks > 0 {
		at.firstBlock = rec.blocks[0]
	}
	r.rows = append(r.rows, at)
	return &r.rows[len(r.rows)-1], nil
}

func (at *row) parseTime(rec *record) error {
	var ok bool
	if at.isDelay {
		if at.timestamp, ok = rec.delay.number(); !ok || at.timestamp < 0 || at.timestamp > maxDelayMS {
			return fmt.Errorf("delay is %s, want the milliseconds since the previous turn", rec.delay)
		}
		return nil
	}
	if at.timestamp, ok = rec.timestamp.number(); ok {
		at.hasDecimals = bytes.IndexByte(rec.timestamp, '.') >= 0
		return nil
	}
	at.timestamp, at.isDate = rec.timestamp.date()
	if !at.isDate {
		return fmt.Errorf("timestamp is %s, want the arrival time as a number or an RFC 3339 date", rec.timestamp)
	}
	return nil
}

// root returns the node of a root, and adds the root and its model if necessary.
func (r *reader) root(key root) int32 {
	id, known := r.roots[key]
	if known {
		return id
	}
	model := Model{Name: key.model, ChunkSize: r.trace.ChunkSize}
	if r.kind == lookupLog {
		model.ChunkSize = key.blockSize
	}
	if _, known := r.models[model]; !known {
		r.models[model] = int32(len(r.trace.Models))
		r.trace.Models = append(r.trace.Models, model)
	}
	id = r.tree.addLabeled(noNode, 0, nil)
	r.roots[key] = id
	r.rootModels[id] = rootModel{model: r.models[model], blockSize: key.blockSize}
	return id
}

// finish resolves what the input left open, and returns the trace.
func (r *reader) finish() (*Trace, error) {
	if len(r.rows) == 0 {
		return nil, errors.New("the input has no requests")
	}
	if err := cmp.Or(r.resolveBlockSize(), r.resolveArrivals()); err != nil {
		return nil, err
	}
	slices.SortFunc(r.rows, func(a, b row) int {
		return cmp.Or(cmp.Compare(a.Arrival, b.Arrival), cmp.Compare(a.order, b.order))
	})
	r.separateServers()
	if err := r.resolveTurns(); err != nil {
		return nil, err
	}
	if err := r.placePrompts(); err != nil {
		return nil, err
	}
	t := r.trace
	t.Requests = make([]Request, len(r.rows))
	for i := range r.rows {
		t.Requests[i] = r.rows[i].Request
	}
	t.nodes = r.tree.compact(t.Requests)
	t.numberSessions(int(r.sessionIDs))
	t.findLifetimes()

	if share := float64(r.repeats) / float64(len(r.rows)); share >= 0.01 {
		t.Notes = append(t.Notes, fmt.Sprintf("%.0f%% of the lookups repeat an earlier request, which inflates the "+
			"hit rates; if an engine spans several MP servers, pass the log of only one of them", 100*share))
	}
	if r.subagents > 0 {
		t.Notes = append(t.Notes, fmt.Sprintf("the requests of subagents were skipped (subagents: %d)", r.subagents))
	}
	if r.kind == conversationTrace && r.sessionIDs > 1 {
		t.Notes = append(t.Notes, "the trace does not say when each conversation began, so all begin together")
	}
	return &t, nil
}

// placePrompts converts the tree to chunks, and moves each row to the node at which its last full chunk ends.
func (r *reader) placePrompts() error {
	r.tree.toChunks(func(id int32) (block, chunk int) {
		root := r.rootModels[id]
		return cmp.Or(root.blockSize, r.trace.BlockSize), r.trace.Models[root.model].ChunkSize
	})
	lastTurns := make([]*row, r.sessionIDs)
	for i := range r.rows {
		at := &r.rows[i]
		if r.trace.Turns == IncrementalTurns && at.Session != noSession {
			if last := lastTurns[at.Session]; last != nil && last.Model == at.Model {
				at.leaf = last.leaf
				at.Length = last.Length + last.outputLength + at.Length
			}
			lastTurns[at.Session] = at
			if at.Length > maxPromptTokens {
				return fmt.Errorf("%s: the conversation has more than %d tokens", r.place(at), maxPromptTokens)
			}
		}
		chunkSize := int32(r.trace.Models[at.Model].ChunkSize)
		end := at.Length / chunkSize * chunkSize
		if r.kind == lookupLog {
			end = min(end, at.blocks*chunkSize) // The engine can leave the last chunk out of its lookup.
		}
		at.leaf = r.tree.resize(at.leaf, end)
	}
	return nil
}
