package kvnode

import (
	"encoding/binary"
	"errors"
)

const (
	magic             = "KVN1"
	headerBytes       = 32
	requestItemBytes  = 24
	responseItemBytes = 16
	pieceBytes        = 16 << 10
)

const (
	opHello     = 1
	opHelloOk   = 2
	opRequests  = 3
	opResponses = 4
	opPing      = 5
	opPong      = 6
	opGoodbye   = 7
	opError     = 8
	opCredit    = 9
	opCancel    = 11
	opTaken     = 12
	opLeaving   = 13
	opPiece     = 14
	opProof     = 16
)

const (
	stateMore      = 2
	stateContinues = 4
	stateFinal     = 8
)

// A kind is a row of the protocol's table of requests.
type kind struct {
	number byte
	write  bool
}

var (
	kindPut            = kind{number: 1, write: true}
	kindRange          = kind{number: 2}
	kindDeleteRange    = kind{number: 3, write: true}
	kindTxn            = kind{number: 4, write: true}
	kindReadOnlyTxn    = kind{number: 4}
	kindCompact        = kind{number: 5, write: true}
	kindPutBatch       = kind{number: 6, write: true}
	kindPublish        = kind{number: 7, write: true}
	kindSessionClose   = kind{number: 17}
	kindLeaseGrant     = kind{number: 19, write: true}
	kindLeaseRevoke    = kind{number: 20, write: true}
	kindLeaseKeepAlive = kind{number: 34}
	kindWatch          = kind{number: 61}
)

var (
	little       = binary.LittleEndian
	errMalformed = errors.New("kvnode: the gateway sent a malformed message")
)

type message struct {
	opcode              byte
	count               uint32
	session, lowestOpen uint64
	payload             []byte
	responses           []response // of a received RESPONSES, until the next message is received
}

type request struct {
	id       uint32
	kind     kind
	window   uint32
	sequence uint64
	body     []byte
	patience int // a factor for its time limits
}

type response struct {
	id    uint32
	code  Code
	state byte
	body  []byte
}

// appendTo appends the encoded message to a buffer.
func (m message) appendTo(buffer []byte) []byte {
	var header [headerBytes]byte
	copy(header[:], magic)
	header[4] = m.opcode
	little.PutUint32(header[8:], m.count)
	little.PutUint64(header[16:], m.session)
	little.PutUint64(header[24:], m.lowestOpen)
	return append(append(buffer, header[:]...), m.payload...)
}

func (m *message) add(r request) {
	var item [requestItemBytes]byte
	little.PutUint32(item[0:], r.id)
	little.PutUint32(item[4:], uint32(len(r.body)))
	item[8] = r.kind.number
	little.PutUint32(item[12:], r.window)
	little.PutUint64(item[16:], r.sequence)
	m.payload = append(append(m.payload, item[:]...), r.body...)
	m.count++
}

// A reader reads a message from the pieces that it arrived in. It copies only what spans several.
type reader struct {
	pieces [][]byte
	size   int // of the unread bytes
}

func (r *reader) add(piece []byte) {
	r.pieces = append(r.pieces, piece)
	r.size += len(piece)
}

// take returns the next bytes. Their number must not exceed r.size.
func (r *reader) take(size int) []byte {
	r.size -= size
	if size > 0 && size <= len(r.pieces[0]) {
		return r.takeFromFirst(size)
	}
	joined := make([]byte, 0, size)
	for len(joined) < size {
		joined = append(joined, r.takeFromFirst(min(size-len(joined), len(r.pieces[0])))...)
	}
	return joined
}

func (r *reader) takeFromFirst(size int) []byte {
	taken := r.pieces[0][:size]
	if r.pieces[0] = r.pieces[0][size:]; len(r.pieces[0]) == 0 {
		r.pieces = r.pieces[1:]
	}
	return taken
}

// decodeMessage appends the items of RESPONSES to the buffer, in place of a payload.
func decodeMessage(r reader, buffer []response) (m message, err error) {
	if r.size < headerBytes {
		return message{}, errMalformed
	}
	header := r.take(headerBytes)
	if string(header[:4]) != magic {
		return message{}, errMalformed
	}
	m = message{opcode: header[4], count: little.Uint32(header[8:])}
	if m.opcode == opResponses {
		m.responses, err = appendResponses(buffer, r, m.count)
		return m, err
	}
	m.payload = r.take(r.size)
	if m.opcode == opError && len(m.payload) < 4 || m.opcode == opCredit && len(m.payload) < 8 {
		return message{}, errMalformed
	}
	return m, nil
}

func appendResponses(items []response, r reader, count uint32) ([]response, error) {
	for range count {
		if r.size < responseItemBytes {
			return nil, errMalformed
		}
		head := r.take(responseItemBytes)
		size := little.Uint32(head[4:])
		if uint64(size) > uint64(r.size) {
			return nil, errMalformed
		}
		items = append(items, response{little.Uint32(head), Code(head[8]), head[9], r.take(int(size))})
	}
	if r.size > 0 {
		return nil, errMalformed
	}
	return items, nil
}
