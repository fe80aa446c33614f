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

func (m message) encode() []byte {
	frame := make([]byte, headerBytes, headerBytes+len(m.payload))
	copy(frame, magic)
	frame[4] = m.opcode
	little.PutUint32(frame[8:], m.count)
	little.PutUint64(frame[16:], m.session)
	little.PutUint64(frame[24:], m.lowestOpen)
	return append(frame, m.payload...)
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

func decodeMessage(frame []byte) (message, error) {
	if len(frame) < headerBytes || string(frame[:4]) != magic {
		return message{}, errMalformed
	}
	m := message{opcode: frame[4], count: little.Uint32(frame[8:]), payload: frame[headerBytes:]}
	if m.opcode == opError && len(m.payload) < 4 || m.opcode == opCredit && len(m.payload) < 8 {
		return message{}, errMalformed
	}
	return m, nil
}

func (m message) responses() ([]response, error) {
	var items []response
	rest := m.payload
	for range m.count {
		if len(rest) < responseItemBytes {
			return nil, errMalformed
		}
		end := responseItemBytes + uint64(little.Uint32(rest[4:]))
		if end > uint64(len(rest)) {
			return nil, errMalformed
		}
		body := rest[responseItemBytes:end]
		items = append(items, response{little.Uint32(rest), Code(rest[8]), rest[9], body})
		rest = rest[end:]
	}
	if len(rest) > 0 {
		return nil, errMalformed
	}
	return items, nil
}
