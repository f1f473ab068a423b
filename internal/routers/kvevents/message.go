package kvevents

import "encoding/binary"

// EndOfReplay is the sequence number of the marker message that ends the response to a replay request.
const EndOfReplay = -1

// sequenceFrameBytes is the size of the frame that holds a message's big-endian sequence number.
const sequenceFrameBytes = 8

// Message returns the ZeroMQ frames of a message: the topic, the sequence number and the payload. An engine numbers its
// messages from 0, across all topics.
func Message(topic string, seq int64, payload []byte) [][]byte {
	return [][]byte{[]byte(topic), SequenceFrame(seq), payload}
}

// SequenceFrame encodes a sequence number as a ZeroMQ frame. A replay request consists of an empty frame and this
// frame, and asks the publisher to resend all buffered messages from seq on.
func SequenceFrame(seq int64) []byte {
	return binary.BigEndian.AppendUint64(nil, uint64(seq))
}

// Split returns the sequence number and the payload of a live or replayed message, or false if the frames are not such
// a message. Split uses only the last two frames, because vLLM up to 0.24 omits the topic from replayed messages.
func Split(frames [][]byte) (seq int64, payload []byte, ok bool) {
	if len(frames) < 2 {
		return 0, nil, false
	}
	seqFrame := frames[len(frames)-2]
	if len(seqFrame) != sequenceFrameBytes {
		return 0, nil, false
	}
	return int64(binary.BigEndian.Uint64(seqFrame)), frames[len(frames)-1], true
}
