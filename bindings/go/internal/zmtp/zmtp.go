// Package zmtp is the client's side of a ZeroMQ DEALER on one connection, in plain text or with
// CURVE. It follows https://rfc.zeromq.org/spec/23 (ZMTP 3.0), and curve.go follows RFC 26.
//
// After a greeting of 64 bytes, each frame is a byte of flags, a big-endian length of one or eight
// bytes, and a body. The frames of the handshake are commands, whose bodies start with a name.
//
// It has only what kvnode needs: messages of one frame, no heartbeats, and no reconnection.
package zmtp

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
)

const (
	// A gateway sends long messages in pieces of 16 KiB. An impostor's frame could exhaust memory.
	frameBytesMax = 64 << 10
	bufferBytes   = 32 << 10
)

// The flags of a frame.
const (
	flagLong    = 2
	flagCommand = 4
)

// The layout of the greeting. Its other bytes are 0.
const (
	greetingBytes  = 64
	signatureEnd   = 9 // the signature is 0xff, eight ignored bytes, and 0x7f
	versionAt      = 10
	mechanismAt    = 12
	mechanismBytes = 20
)

const readyName = "\x05READY"

var (
	errMalformed = errors.New("the server sent a malformed ZeroMQ frame")
	errNotZMTP   = errors.New("the server does not speak ZeroMQ: use its native port")
	errMechanism = errors.New("only one of the server and the client has CURVE keys")
)

// A Conn allows one goroutine to receive while another one sends. Discard it after any error.
type Conn struct {
	reader *bufio.Reader
	writer *bufio.Writer
	cipher *cipher // nil in plain text
}

// Open performs the handshake. With keys, it accepts only CURVE, and sends the routing id encrypted.
func Open(stream io.ReadWriter, keys *Keys, routingID string) (*Conn, error) {
	c := &Conn{
		reader: bufio.NewReaderSize(stream, bufferBytes),
		writer: bufio.NewWriterSize(stream, bufferBytes),
	}
	metadata := slices.Concat(property("Socket-Type", "DEALER"), property("Identity", routingID))
	var err error
	if keys == nil {
		err = c.nullHandshake(metadata)
	} else {
		c.cipher, err = c.curveHandshake(keys, metadata)
	}
	if err != nil {
		return nil, err
	}
	return c, nil
}

func property(name, value string) []byte {
	encoded := append([]byte{byte(len(name))}, name...)
	encoded = binary.BigEndian.AppendUint32(encoded, uint32(len(value)))
	return append(encoded, value...)
}

func (c *Conn) nullHandshake(metadata []byte) error {
	if err := c.greet("NULL"); err != nil {
		return err
	}
	_, err := c.command(append([]byte(readyName), metadata...), readyName)
	return err
}

func greeting(mechanism string) []byte {
	encoded := make([]byte, greetingBytes)
	encoded[0], encoded[signatureEnd], encoded[versionAt] = 0xff, 0x7f, 3
	copy(encoded[mechanismAt:], mechanism)
	return encoded
}

// greet exchanges the greetings, and requires that the server has the same mechanism.
func (c *Conn) greet(mechanism string) error {
	own, peer := greeting(mechanism), make([]byte, greetingBytes)
	c.writer.Write(own)
	if err := c.Flush(); err != nil {
		return err
	}
	if _, err := io.ReadFull(c.reader, peer); err != nil {
		return fmt.Errorf("no ZeroMQ greeting, so check the port and whether it has CURVE: %w", err)
	}
	if peer[0] != own[0] || peer[signatureEnd] != own[signatureEnd] || peer[versionAt] < own[versionAt] {
		return errNotZMTP
	}
	if !bytes.Equal(peer[mechanismAt:][:mechanismBytes], own[mechanismAt:][:mechanismBytes]) {
		return errMechanism
	}
	return nil
}

// command sends a command of the handshake, and returns what follows the name in the answer.
func (c *Conn) command(body []byte, answerName string) ([]byte, error) {
	c.writeFrame(flagCommand, body)
	if err := c.Flush(); err != nil {
		return nil, err
	}
	flags, answer, err := c.readFrame()
	if err != nil {
		return nil, err
	}
	rest, found := bytes.CutPrefix(answer, []byte(answerName))
	if !found || flags != flagCommand { // The answer's text may be an impostor's, so it isn't shown.
		return nil, fmt.Errorf("the server did not answer with %s", answerName[1:])
	}
	return rest, nil
}

// Send buffers a message. It doesn't keep the slice.
func (c *Conn) Send(message []byte) error {
	if c.cipher != nil {
		message = c.cipher.seal(message)
	}
	return c.writeFrame(0, message)
}

// Flush writes the buffered messages.
func (c *Conn) Flush() error {
	return c.writer.Flush()
}

// Receive returns the next message, in a slice of its own. It skips commands.
func (c *Conn) Receive() ([]byte, error) {
	for {
		flags, body, err := c.readFrame()
		if err == nil && c.cipher != nil {
			flags, body, err = c.cipher.open(body) // Only the flags inside the box are authentic.
		}
		switch {
		case err != nil:
			return nil, err
		case flags == 0:
			return body, nil
		case flags != flagCommand:
			return nil, errMalformed
		}
	}
}

// A bufio.Writer remembers its first error, so it is enough to check the last write or Flush.
func (c *Conn) writeFrame(flags byte, body []byte) error {
	head := c.writer.AvailableBuffer()
	if len(body) > math.MaxUint8 {
		head = binary.BigEndian.AppendUint64(append(head, flags|flagLong), uint64(len(body)))
	} else {
		head = append(head, flags, byte(len(body)))
	}
	c.writer.Write(head)
	_, err := c.writer.Write(body)
	return err
}

// readFrame returns the flags without flagLong.
func (c *Conn) readFrame() (flags byte, body []byte, err error) {
	if flags, err = c.reader.ReadByte(); err != nil {
		return 0, nil, err
	}
	sizeBytes := 1
	if flags&flagLong != 0 {
		sizeBytes = 8
	}
	encoded, err := c.reader.Peek(sizeBytes)
	if err != nil {
		return 0, nil, err
	}
	var size uint64
	for _, digit := range encoded {
		size = size<<8 | uint64(digit)
	}
	if size > frameBytesMax {
		return 0, nil, errMalformed
	}
	c.reader.Discard(sizeBytes)
	body = make([]byte, size)
	_, err = io.ReadFull(c.reader, body)
	return flags &^ flagLong, body, err
}
