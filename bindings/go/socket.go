package kvnode

import (
	"bytes"
	"context"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-zeromq/zmq4"
	"github.com/go-zeromq/zmq4/security/null"
	"google.golang.org/protobuf/proto"

	"kvnode/kvnodepb"
)

// A socket is a DEALER on one TCP connection, so it never reconnects by itself.
type socket struct {
	tcp      net.Conn
	dealer   *zmq4.Conn
	limits   kvnodepb.HelloOk
	sending  sync.Mutex
	pieces   [][]byte     // the start of a long message
	received int          // their bytes
	silent   atomic.Int32 // heartbeats since anything arrived
}

// dial connects to host:port, sends HELLO and waits for HELLO_OK until ctx ends.
func dial(ctx context.Context, address string, hello *kvnodepb.Hello) (*socket, error) {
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
	if err = s.greet(payload); err != nil {
		tcp.Close()
		if codeOf(err) == 0 {
			err = connectionLost(err)
		}
		return nil, err
	}
	keepOpen()
	return s, nil
}

func (s *socket) greet(hello []byte) (err error) {
	if s.dealer, err = zmq4.Open(s.tcp, null.Security(), zmq4.Dealer, nil, false, nil); err != nil {
		return err
	}
	if err = s.send(message{opcode: opHello, payload: hello}); err != nil {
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

// send writes a message, in pieces if it is long.
func (s *socket) send(m message) error {
	s.sending.Lock()
	defer s.sending.Unlock()
	whole := m.encode()
	if len(whole) <= pieceBytes {
		return s.dealer.SendMsg(zmq4.NewMsg(whole))
	}
	for part := range slices.Chunk(whole, pieceBytes) {
		piece := message{opcode: opPiece, count: uint32(len(whole)), payload: part}
		if err := s.dealer.SendMsg(zmq4.NewMsg(piece.encode())); err != nil {
			return err
		}
	}
	return nil
}

// receiveWhole returns the next message, which may arrive in pieces.
func (s *socket) receiveWhole() (message, error) {
	for {
		received, err := s.dealer.RecvMsg()
		if err != nil {
			return message{}, err
		}
		if received.Type == zmq4.CmdMsg {
			continue
		}
		s.silent.Store(0)
		if len(received.Frames) != 1 {
			return message{}, errMalformed
		}
		m, err := decodeMessage(received.Frames[0])
		if m.opcode != opPiece {
			return m, err
		}
		// Joining them at the end copies each once, and takes no memory on a peer's word.
		s.pieces = append(s.pieces, m.payload)
		if s.received += len(m.payload); s.received >= int(m.count) {
			whole := bytes.Join(s.pieces, nil)
			s.pieces, s.received = nil, 0
			return decodeMessage(whole)
		}
	}
}

// receive returns the next message. It returns ERROR as an error.
func (s *socket) receive() (message, error) {
	m, err := s.receiveWhole()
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
