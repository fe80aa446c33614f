package kvnode

import (
	"bufio"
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

const bufferBytes = 2 * pieceBytes

// A bufferedConn saves system calls, because zmq4 reads and writes each frame in two or three parts.
type bufferedConn struct {
	net.Conn
	reader  *bufio.Reader
	writing sync.Mutex    // zmq4 also writes while it receives, to answer a PING of ZMTP
	writer  *bufio.Writer // nil during zmq4's handshake, which would not flush it
}

func (c *bufferedConn) Read(data []byte) (int, error) {
	return c.reader.Read(data)
}

func (c *bufferedConn) Write(data []byte) (int, error) {
	if c.writer == nil {
		return c.Conn.Write(data)
	}
	c.writing.Lock()
	defer c.writing.Unlock()
	return c.writer.Write(data)
}

func (c *bufferedConn) flush() error {
	c.writing.Lock()
	defer c.writing.Unlock()
	return c.writer.Flush()
}

// A socket is a DEALER on one TCP connection, so it never reconnects by itself.
type socket struct {
	tcp       *bufferedConn
	dealer    *zmq4.Conn
	limits    kvnodepb.HelloOk
	sending   sync.Mutex
	frame     []byte       // the sender's buffer
	long      reader       // the start of a long message
	responses []response   // the receiver's buffer
	silent    atomic.Int32 // heartbeats since anything arrived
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
	s := &socket{tcp: &bufferedConn{Conn: tcp, reader: bufio.NewReaderSize(tcp, bufferBytes)}}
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
	s.tcp.writer = bufio.NewWriterSize(s.tcp.Conn, bufferBytes)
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

// send writes the messages with as few system calls as possible.
func (s *socket) send(messages ...message) error {
	s.sending.Lock()
	defer s.sending.Unlock()
	for _, m := range messages {
		if err := s.write(m); err != nil {
			return err
		}
	}
	return s.tcp.flush()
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
	return s.dealer.SendMsg(zmq4.NewMsg(s.frame))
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
		m, err := decodeMessage(reader{received.Frames, len(received.Frames[0])}, s.responses)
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
