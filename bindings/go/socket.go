package kvnode

import (
	"context"
	"net"
	"sync"
	"time"

	"github.com/go-zeromq/zmq4"
	"github.com/go-zeromq/zmq4/security/null"
	"google.golang.org/protobuf/proto"

	"kvnode/kvnodepb"
)

const helloTimeout = 5 * time.Second

// A socket is a DEALER on one TCP connection, so it never reconnects by itself.
type socket struct {
	tcp     net.Conn
	dealer  *zmq4.Conn
	limits  kvnodepb.HelloOk
	sending sync.Mutex
}

// dial connects to host:port, sends HELLO and waits for HELLO_OK.
func dial(ctx context.Context, address string, hello *kvnodepb.Hello) (*socket, error) {
	payload, err := proto.Marshal(hello)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	tcp, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, connectionLost(err)
	}
	keepOpen := context.AfterFunc(ctx, func() { tcp.Close() })
	s := &socket{tcp: tcp}
	if err = s.greet(payload); err != nil {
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
		m, err := s.receive(helloTimeout)
		if err != nil {
			return err
		}
		if m.opcode == opHelloOk {
			return proto.Unmarshal(m.payload, &s.limits)
		}
	}
}

func (s *socket) send(m message) error {
	s.sending.Lock()
	defer s.sending.Unlock()
	return s.dealer.SendMsg(zmq4.NewMsg(m.encode()))
}

// receive returns the next message. It returns ERROR as an error.
func (s *socket) receive(timeout time.Duration) (message, error) {
	s.tcp.SetReadDeadline(time.Now().Add(timeout))
	received, err := s.dealer.RecvMsg()
	for err == nil && received.Type == zmq4.CmdMsg {
		received, err = s.dealer.RecvMsg()
	}
	if err != nil {
		return message{}, err
	}
	m, err := decodeMessage(received.Bytes())
	if m.opcode == opError {
		err = Code(little.Uint32(m.payload)).explained(m.payload[4:])
	}
	return m, err
}

func (s *socket) heartbeat() time.Duration {
	return time.Duration(s.limits.HeartbeatMs) * time.Millisecond
}

// close sends GOODBYE, unless the gateway has stopped reading.
func (s *socket) close() {
	s.tcp.SetWriteDeadline(time.Now().Add(100 * time.Millisecond))
	s.send(message{opcode: opGoodbye, session: s.limits.Session})
	s.tcp.Close()
}
