package kvnode

import (
	"context"
	"crypto/rand"
	"errors"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"kvnode/internal/zmtp"
	"kvnode/kvnodepb"
)

var errNoProof = errors.New("the server did not prove that it has the CURVE key, so it may be an impostor")

// A socket is a DEALER on one TCP connection, so it never reconnects by itself.
type socket struct {
	tcp       net.Conn
	dealer    *zmtp.Conn
	limits    kvnodepb.HelloOk
	sending   sync.Mutex
	frame     []byte       // the sender's buffer
	long      reader       // the start of a long message
	responses []response   // the receiver's buffer
	silent    atomic.Int32 // heartbeats since anything arrived
}

// dial connects to host:port, sends HELLO and waits for HELLO_OK until ctx ends.
// Without keys, the connection is in plain text.
func dial(ctx context.Context, address string, keys *zmtp.Keys, hello *kvnodepb.Hello) (*socket, error) {
	payload, err := proto.Marshal(hello)
	if err != nil {
		return nil, err
	}
	tcp, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, connectionLost(err)
	}
	keepOpen := context.AfterFunc(ctx, func() { tcp.Close() })
	s := &socket{tcp: tcp}
	if err = s.open(keys); err == nil {
		err = s.greet(payload)
	}
	if err != nil {
		tcp.Close()
		if codeOf(err) == 0 {
			err = connectionLost(err)
		}
		return nil, err
	}
	keepOpen()
	return s, nil
}

// open performs ZeroMQ's handshake. With keys, it then follows "The server's proof" in
// docs/reference/protocol.md.
func (s *socket) open(keys *zmtp.Keys) (err error) {
	routingID := rand.Text()
	if s.dealer, err = zmtp.Open(s.tcp, keys, routingID); err != nil || keys == nil {
		return err
	}
	if err = s.send(message{opcode: opProof}); err != nil {
		return err
	}
	proof, err := s.receiveFrame()
	if err != nil {
		return err
	}
	if proof.opcode != opProof || string(proof.payload) != routingID {
		return errNoProof
	}
	return nil
}

func (s *socket) greet(hello []byte) error {
	if err := s.send(message{opcode: opHello, payload: hello}); err != nil {
		return err
	}
	for {
		m, err := s.receive()
		if err != nil {
			return err
		}
		if m.opcode == opHelloOk {
			return proto.Unmarshal(m.payload, &s.limits)
		}
	}
}

// send writes the messages with as few system calls as possible.
func (s *socket) send(messages ...message) error {
	s.sending.Lock()
	defer s.sending.Unlock()
	for _, m := range messages {
		if err := s.write(m); err != nil {
			return err
		}
	}
	return s.dealer.Flush()
}

// write buffers a message, in pieces if it is long.
func (s *socket) write(m message) error {
	if len(m.payload) <= messageBytes {
		return s.writeFrame(m)
	}
	whole := m.appendTo(nil)
	for part := range slices.Chunk(whole, pieceBytes) {
		piece := message{opcode: opPiece, count: uint32(len(whole)), payload: part}
		if err := s.writeFrame(piece); err != nil {
			return err
		}
	}
	return nil
}

func (s *socket) writeFrame(m message) error {
	s.frame = m.appendTo(s.frame[:0])
	return s.dealer.Send(s.frame)
}

func (s *socket) receiveFrame() (message, error) {
	frame, err := s.dealer.Receive()
	if err != nil {
		return message{}, err
	}
	s.silent.Store(0)
	return decodeMessage(reader{[][]byte{frame}, len(frame)}, s.responses)
}

// receiveWhole returns the next message, which may arrive in pieces.
func (s *socket) receiveWhole() (message, error) {
	for {
		m, err := s.receiveFrame()
		if m.opcode != opPiece {
			return m, err
		}
		// Collecting them takes no memory on a peer's word.
		if s.long.add(m.payload); s.long.size >= int(m.count) {
			whole := s.long
			s.long = reader{}
			return decodeMessage(whole, s.responses)
		}
	}
}

// receive returns the next message. It returns ERROR as an error.
func (s *socket) receive() (message, error) {
	m, err := s.receiveWhole()
	if m.responses != nil {
		s.responses = m.responses[:0]
	}
	if m.opcode == opError {
		err = Code(little.Uint32(m.payload)).explained(m.payload[4:])
	}
	return m, err
}

func (s *socket) heartbeat() time.Duration {
	return time.Duration(s.limits.HeartbeatMs) * time.Millisecond
}

// close sends GOODBYE, unless the gateway has stopped reading.
func (s *socket) close(session uint64) {
	s.tcp.SetWriteDeadline(time.Now().Add(100 * time.Millisecond))
	s.send(message{opcode: opGoodbye, session: session})
	s.tcp.Close()
}
