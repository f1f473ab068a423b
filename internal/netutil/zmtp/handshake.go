package zmtp

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
)

// A greeting is a signature, the version, the mechanism, and whether this side is a server.
const (
	greetingSize = 64
	versionAt    = 10
	mechanismAt  = 12
	mechanismEnd = 32
)

// Signature is the part of its greeting that libzmq sends as soon as it has connected. A probe must send it before it
// waits for the other side's, because the sidecars of service meshes forward a connection only after its first bytes.
const Signature = "\xff\x00\x00\x00\x00\x00\x00\x00\x01\x7f"

// maxCommand is the size in bytes of the largest command that is read.
const maxCommand = 4096

// handshake performs this side of the ZMTP handshake for the given socket type. It reports whether the peer supports
// heartbeats.
func handshake(c io.Writer, r *bufio.Reader, kind Type) (heartbeats bool, err error) {
	if _, err := c.Write(append(greeting(), ready(kind.name)...)); err != nil {
		return false, err
	}
	if heartbeats, err = readGreeting(r); err != nil {
		return false, err
	}
	f, err := readFrame(r, maxCommand)
	if err != nil {
		return false, err
	}
	return heartbeats, checkReady(f, kind.peers)
}

// greeting returns what both sides send first.
func greeting() []byte {
	g := make([]byte, greetingSize)
	g[0] = 0xff
	g[9] = 0x7f
	g[versionAt], g[versionAt+1] = 3, 1
	copy(g[mechanismAt:], "NULL")
	return g
}

// readGreeting reads the greeting of the other side. Only with version 3.1 or newer does it
// understand heartbeats.
func readGreeting(r io.Reader) (heartbeats bool, err error) {
	var g [greetingSize]byte
	// A client that does not speak ZMTP may send less than a greeting and then wait.
	if _, err := io.ReadFull(r, g[:versionAt+1]); err != nil {
		return false, err
	}
	if g[0] != 0xff || g[9]&1 == 0 || g[versionAt] < 3 {
		return false, errors.New("the sender does not speak ZMTP 3")
	}
	if _, err := io.ReadFull(r, g[versionAt+1:]); err != nil {
		return false, err
	}
	if mechanism := bytes.TrimRight(g[mechanismAt:mechanismEnd], "\x00"); string(mechanism) != "NULL" {
		return false, fmt.Errorf("the sender requires the security mechanism %q", mechanism)
	}
	return g[versionAt] > 3 || g[versionAt+1] >= 1, nil
}

// ready returns the command that ends the handshake.
func ready(socketType string) []byte {
	body := binary.BigEndian.AppendUint32([]byte("\x05READY\x0bSocket-Type"), uint32(len(socketType)))
	return command(append(body, socketType...))
}

// checkReady checks that the other side has ended the handshake, as a socket of one of the
// given types.
func checkReady(f frame, types []string) error {
	rest, ok := bytes.CutPrefix(f.body, []byte("\x05READY"))
	if !ok || !f.command() {
		return errors.New("the handshake does not end with READY")
	}
	for len(rest) > 0 {
		name, value, after, err := cutProperty(rest)
		if err != nil {
			return err
		}
		if bytes.EqualFold(name, []byte("Socket-Type")) {
			if !slices.Contains(types, string(value)) {
				return fmt.Errorf("the sender is a %q socket, want %q", value, types)
			}
			return nil
		}
		rest = after
	}
	return errors.New("the sender does not state its socket type")
}

func cutProperty(b []byte) (name, value, rest []byte, err error) {
	const lengthSize = 4
	nameEnd := 1 + int(b[0])
	if len(b) < nameEnd+lengthSize {
		return nil, nil, nil, errShortProperty
	}
	size := binary.BigEndian.Uint32(b[nameEnd:])
	rest = b[nameEnd+lengthSize:]
	if uint64(len(rest)) < uint64(size) {
		return nil, nil, nil, errShortProperty
	}
	return b[1:nameEnd], rest[:size], rest[size:], nil
}

var errShortProperty = errors.New("a property of READY is truncated")
