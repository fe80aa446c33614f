package kvnode

import (
	"bytes"
	"context"
	"errors"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"kvnode/kvnodepb"
)

const (
	// Only a single request makes a longer message, which has to be sent in pieces.
	messageBytes = pieceBytes - headerBytes
	// The limits of "Heartbeats" in docs/reference/protocol.md.
	silentHeartbeats = 3
	latePongs        = 2
	bytesPerPong     = 2 << 20
)

var errTooSlow = errors.New("the member did not respond in time")

// A connection matches responses to requests, and keeps within the credit. It resends nothing.
type connection struct {
	socket  *socket
	hello   *kvnodepb.Hello // opens a session, when the first write needs one
	opened  chan struct{}   // closed once there is a session
	alive   context.Context
	end     context.CancelCauseFunc
	retired atomic.Bool
	wake    signal // there may be something to send

	session atomic.Pointer[session] // nil until it is resumed or opened

	mutex              sync.Mutex
	opening            bool // a HELLO is waiting for its response
	lastID             uint32
	pending            map[uint32]*exchange
	waiting            sendQueue
	control            []message // messages that need no credit
	credit, creditUsed uint64
	pings              uint32
	timedID            uint32 // of the oldest request at the last PING, or 0
}

// An exchange is a request and its unread responses. Flow control bounds their size.
type exchange struct {
	request
	creditUsed uint64
	pongs      int // that have overtaken its response
	responses  []response
	arrived    signal
}

// spareExchanges saves each call three allocations.
var spareExchanges = sync.Pool{New: func() any { return &exchange{arrived: make(signal, 1)} }}

type signal chan struct{}

func (s signal) notify() {
	select {
	case s <- struct{}{}:
	default:
	}
}

// newConnection takes over the socket. Its goroutines end with ctx at the latest.
func newConnection(
	ctx context.Context, group *sync.WaitGroup, s *socket, resumed *session, hello *kvnodepb.Hello,
) *connection {
	c := &connection{
		socket: s, hello: hello, opened: make(chan struct{}), wake: make(signal, 1),
		pending: map[uint32]*exchange{}, credit: s.limits.CreditBytes,
	}
	c.session.Store(resumed)
	c.alive, c.end = context.WithCancelCause(ctx)
	group.Go(func() { c.end(c.readLoop()) })
	group.Go(func() { c.end(c.writeLoop()) })
	group.Go(func() { c.end(c.heartbeatLoop()) })
	group.Go(func() {
		<-c.alive.Done()
		c.failPending()
		id, _ := c.currentSession().header()
		s.close(id)
	})
	return c
}

func (c *connection) usable() bool {
	return !c.retired.Load() && c.alive.Err() == nil
}

// retire directs new requests elsewhere. The connection ends once its requests have finished.
func (c *connection) retire() {
	c.retired.Store(true)
}

func (c *connection) currentSession() *session {
	return c.session.Load()
}

// needSession returns the session, and opens one if necessary. Reads and streams continue meanwhile.
func (c *connection) needSession(ctx context.Context) (*session, error) {
	c.mutex.Lock()
	s := c.currentSession()
	if s == nil && !c.opening {
		c.opening = true
		payload, _ := proto.Marshal(c.hello) // The first HELLO had the same strings.
		c.control = append(c.control, message{opcode: opHello, payload: payload})
		c.wake.notify()
	}
	c.mutex.Unlock()
	if s != nil {
		return s, nil
	}
	select {
	case <-c.opened:
		return c.currentSession(), nil
	case <-ctx.Done():
		return nil, ErrTimeout
	case <-c.alive.Done():
		if cause := context.Cause(c.alive); codeOf(cause) != 0 {
			return nil, cause
		}
		return nil, connectionLost(context.Cause(c.alive))
	}
}

func (c *connection) onHelloOk(payload []byte) error {
	var limits kvnodepb.HelloOk
	if proto.Unmarshal(payload, &limits) != nil || !c.opening || limits.Session == 0 {
		return errMalformed
	}
	if c.usable() { // Otherwise the next connection may have started without this session.
		c.session.Store(newSession(limits.Session, limits.Window))
		c.opening = false
		c.credit = limits.CreditBytes
		close(c.opened)
	}
	return nil
}

// call makes one attempt at a request.
func (c *connection) call(ctx context.Context, r request) (response, error) {
	e := c.start(r)
	answer, err := c.next(ctx, e)
	if err == nil && answer.state&stateMore == 0 { // So the connection has forgotten it.
		*e = exchange{responses: e.responses, arrived: e.arrived}
		spareExchanges.Put(e)
	}
	return answer, err
}

func (c *connection) start(r request) *exchange {
	e := spareExchanges.Get().(*exchange)
	c.mutex.Lock()
	defer c.mutex.Unlock()
	for c.lastID++; c.lastID == 0 || c.pending[c.lastID] != nil; {
		c.lastID++
	}
	r.id = c.lastID
	e.request = r
	c.pending[r.id] = e
	if c.alive.Err() != nil {
		c.fail(r.id)
	} else if r.kind == kindWatch {
		c.control = append(c.control, streamMessage(r))
	} else {
		c.waiting.push(e)
	}
	c.wake.notify()
	return e
}

// continueStream sends a further request on a stream.
func (c *connection) continueStream(stream *exchange, body []byte) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.control = append(c.control, streamMessage(request{id: stream.id, kind: stream.kind, body: body}))
	c.wake.notify()
}

// streamMessage returns a message of its own for a stream's request, which needs no credit.
func streamMessage(r request) message {
	m := message{opcode: opRequests}
	m.add(r)
	return m
}

// next waits for the exchange's next response. It returns a refusal as an error.
func (c *connection) next(ctx context.Context, e *exchange) (response, error) {
	select {
	case <-e.arrived:
	case <-ctx.Done():
		return response{}, ErrTimeout
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	r := e.responses[0]
	e.responses[0] = response{} // Its body would keep the whole message in memory.
	if len(e.responses) == 1 {
		e.responses = e.responses[:0] // This keeps the capacity.
	} else {
		e.responses = e.responses[1:]
		e.arrived.notify()
	}
	if r.code == ErrApplied {
		return r, applied(r.body)
	} else if r.code != 0 {
		return r, r.code.explained(r.body)
	}
	return r, nil
}

// failPending ends all exchanges after the connection has ended. So they need not wait for that too.
func (c *connection) failPending() {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	for id := range c.pending {
		c.fail(id)
	}
	c.waiting = sendQueue{}
}

func (c *connection) fail(id uint32) {
	c.deliver(response{id: id, code: ErrUnavailable, body: []byte(context.Cause(c.alive).Error())})
}

// sendControl queues CANCEL or TAKEN.
func (c *connection) sendControl(opcode byte, numbers ...uint32) {
	m := message{opcode: opcode}
	for _, number := range numbers {
		m.payload = little.AppendUint32(m.payload, number)
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.control = append(c.control, m)
	c.wake.notify()
}

func (c *connection) heartbeatLoop() error {
	for {
		select {
		case <-c.alive.Done():
			return nil
		case <-time.After(c.socket.heartbeat()):
			if err := c.onHeartbeat(); err != nil {
				return err
			}
		}
	}
}

// onHeartbeat sends PING, unless the connection is idle. It returns an error to end the connection.
func (c *connection) onHeartbeat() error {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	oldest := c.oldestRequest()
	if oldest == nil && c.retired.Load() {
		return errors.New("the client left this member")
	}
	if len(c.pending) == 0 && !c.opening {
		return nil
	}
	limit := silentHeartbeats
	c.timedID = 0
	if oldest != nil {
		c.timedID = oldest.id
		limit *= oldest.patience
	}
	if int(c.socket.silent.Add(1)) >= limit {
		return errTooSlow
	}
	c.pings++
	c.control = append(c.control, message{opcode: opPing, payload: little.AppendUint32(nil, c.pings)})
	c.wake.notify()
	return nil
}

// oldestRequest returns nil if only streams are open.
func (c *connection) oldestRequest() (oldest *exchange) {
	for id, e := range c.pending {
		// Only requests that have been sent use credit. Ids wrap around.
		if e.creditUsed > 0 && (oldest == nil || c.lastID-id > c.lastID-oldest.id) {
			oldest = e
		}
	}
	return oldest
}

// onPong counts a PONG against the oldest request, unless a slow link has delayed the PONG too.
func (c *connection) onPong(payload []byte) error {
	e := c.pending[c.timedID]
	if e != nil && bytes.Equal(payload, little.AppendUint32(nil, c.pings)) {
		if e.pongs++; e.pongs >= (latePongs+len(e.body)/bytesPerPong)*e.patience {
			return errTooSlow
		}
	}
	return nil
}

func (c *connection) writeLoop() error {
	buffer := make([]byte, 0, messageBytes)
	for {
		select {
		case <-c.alive.Done():
			return nil
		case <-c.wake:
		}
		// Go would run this goroutine right after the caller that woke it, and each message would
		// have one request. This lets the other callers that are ready add theirs.
		runtime.Gosched()
		if err := c.sendBacklog(buffer); err != nil {
			return err
		}
	}
}

// sendBacklog sends all that the credit allows. It doesn't yield between messages, because in a
// busy program, each yield lasts until all other goroutines have had their turn.
func (c *connection) sendBacklog(buffer []byte) error {
	for {
		outgoing, more := c.takeOutgoing(buffer)
		if err := c.socket.send(outgoing...); err != nil || !more {
			return err
		}
	}
}

// takeOutgoing returns the messages to send now, and whether more requests can follow at once.
// The messages use the buffer until they are sent.
func (c *connection) takeOutgoing(buffer []byte) (outgoing []message, more bool) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	m := message{opcode: opRequests, payload: buffer}
	m.session, m.lowestOpen = c.currentSession().header()
	for e := c.waiting.first(); e != nil; e = c.waiting.first() {
		cost := uint64(requestItemBytes + len(e.body))
		if cost > c.credit { // It would end the connection. The gateway checks the lower limits.
			c.waiting.pop()
			c.deliver(response{id: e.id, code: ErrRequestTooLarge})
			continue
		}
		if c.creditUsed+cost > c.credit {
			break
		}
		if m.count > 0 && len(m.payload)+int(cost) > messageBytes {
			more = true
			break
		}
		e.creditUsed = cost
		c.creditUsed += cost
		c.waiting.pop()
		m.add(e.request)
	}
	outgoing = c.control
	c.control = nil
	if m.count > 0 {
		outgoing = append(outgoing, m)
	}
	return outgoing, more
}

func (c *connection) readLoop() error {
	for {
		m, err := c.socket.receive()
		if err == nil {
			err = c.handle(m)
		}
		if err != nil {
			return err
		}
	}
}

func (c *connection) handle(m message) error {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.waiting.first() != nil { // The message may free some credit.
		c.wake.notify()
	}
	switch m.opcode {
	case opHelloOk:
		return c.onHelloOk(m.payload)
	case opLeaving:
		c.retire()
	case opPong:
		return c.onPong(m.payload)
	case opCredit:
		c.credit = little.Uint64(m.payload)
	case opResponses:
		for _, r := range m.responses {
			c.deliver(r)
		}
		clear(m.responses) // An idle connection would keep their bodies in memory.
	}
	return nil
}

func (c *connection) deliver(r response) {
	e := c.pending[r.id]
	if e == nil {
		return
	}
	if r.state&stateMore == 0 {
		delete(c.pending, r.id)
		c.creditUsed -= e.creditUsed
	}
	if e.responses = append(e.responses, r); len(e.responses) == 1 {
		e.arrived.notify()
	}
}
