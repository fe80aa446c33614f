// Package kvnode is a client for kvnode's native ZeroMQ protocol.
//
// Requests and responses are etcd's messages. A call is retried on each member in turn until its
// context ends, and a write is executed at most once. A failed write was not executed, unless
// its error is an AppliedError (it was) or ErrOutcomeUnknown (it may have been).
package kvnode

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"kvnode/internal/zmtp"
	"kvnode/kvnodepb"
)

const (
	// It doubles each time that all endpoints have been too slow.
	firstHelloTimeout = time.Second
	helloDoublingsMax = 3
	closeTimeout      = 2 * time.Second
	dialPause         = 50 * time.Millisecond // between connections, however many calls are waiting
)

// Config says where and how to connect.
type Config struct {
	Endpoints      []string // native URLs, such as tcp://127.0.0.1:2382
	User, Password string   // needed if authentication is on
	Curve          *Curve   // needed if the members have --zmq-key-file
}

// Curve encrypts all connections. The client sends nothing to a server that can't prove that it has
// the key. Each key is 40 characters of Z85, and white space around it is ignored.
type Curve struct {
	ServerKey string // the members' public key, as `kvnode zmq-key` prints it
	SecretKey string // the client's own key, as `kvnode zmq-key` writes it to a file
}

// Client is safe for concurrent use. Concurrent calls share messages.
type Client struct {
	config     Config
	keys       *zmtp.Keys // nil for plain text
	alive      context.Context
	end        context.CancelCauseFunc
	goroutines sync.WaitGroup
	current    atomic.Pointer[connection]

	dialing       chan struct{} // a lock that a context can interrupt; it guards the fields below
	addresses     addresses
	helloTimeouts int // since a member last responded
	token         string
	nextDial      time.Time
}

// New returns a client, which connects at its first call. Close it after use.
func New(config Config) (*Client, error) {
	if len(config.Endpoints) == 0 {
		return nil, errors.New("kvnode: Config.Endpoints is empty")
	}
	if config.Password != "" && config.User == "" {
		return nil, errors.New("kvnode: Config.Password has no effect without Config.User")
	}
	c := &Client{config: config, dialing: make(chan struct{}, 1)}
	for _, endpoint := range config.Endpoints {
		if strings.ContainsAny(endpoint, "@?") { // The error must not show a password.
			return nil, errors.New("kvnode: an endpoint can't contain a login or options; " +
				"use Config.User and Config.Password")
		}
		parsed, err := url.Parse(endpoint)
		if err != nil || parsed.Scheme != "tcp" || parsed.Port() == "" {
			return nil, fmt.Errorf("kvnode: write the endpoint %q as tcp://HOST:PORT", endpoint)
		}
		c.addresses.endpoints = append(c.addresses.endpoints, parsed)
	}
	if config.Curve != nil {
		var err error
		if c.keys, err = zmtp.ParseKeys(config.Curve.ServerKey, config.Curve.SecretKey); err != nil {
			return nil, fmt.Errorf("kvnode: Config.Curve: %w", err)
		}
	}
	c.alive, c.end = context.WithCancelCause(context.Background())
	return c, nil
}

// Close ends the session, all calls and watches, and the renewals of leases.
func (c *Client) Close() {
	if conn := c.current.Load(); conn != nil && conn.currentSession() != nil {
		// A failure is harmless, because the cluster evicts unused sessions.
		body, _ := proto.Marshal(&kvnodepb.SessionClose{Session: conn.currentSession().id})
		ctx, cancel := context.WithTimeout(c.alive, closeTimeout)
		defer cancel()
		conn.call(ctx, request{kind: kindSessionClose, body: body, patience: 1})
	}
	c.end(ErrClosed)
	c.dialing <- struct{}{}
	c.goroutines.Wait()
	<-c.dialing
}

// connect returns the current connection, or makes one attempt to replace it.
func (c *Client) connect(ctx context.Context) (*connection, error) {
	if conn := c.current.Load(); conn != nil && conn.usable() {
		return conn, nil
	}
	return c.reconnect(ctx)
}

func (c *Client) reconnect(ctx context.Context) (*connection, error) {
	select {
	case c.dialing <- struct{}{}:
		defer func() { <-c.dialing }()
	case <-ctx.Done():
		return nil, ErrTimeout
	}
	var session *session
	if conn := c.current.Load(); conn != nil {
		if conn.usable() { // Another call has replaced it.
			return conn, nil
		}
		session = conn.currentSession()
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(c.alive, cancel)()
	select {
	case <-time.After(time.Until(c.nextDial)):
		// The jitter keeps clients from retrying together.
		defer func() { c.nextDial = time.Now().Add(dialPause - rand.N(dialPause/2)) }()
	case <-ctx.Done():
		return nil, ErrTimeout
	}
	address, err := c.addresses.next(ctx)
	if err != nil {
		return nil, err
	}
	doublings := min(c.helloTimeouts/len(c.config.Endpoints), helloDoublingsMax)
	ctx, cancel = context.WithTimeout(ctx, firstHelloTimeout<<doublings)
	defer cancel()
	// Opening a session needs a quorum, which a serializable read does not. So this only resumes one.
	resumed, _ := session.header()
	socket, err := dial(ctx, address, c.keys, c.hello(resumed, false))
	if ctx.Err() != nil {
		c.helloTimeouts++
	} else if codeOf(err) != ErrUnavailable {
		c.helloTimeouts = 0
	}
	if err != nil {
		if errors.Is(err, ErrInvalidAuthToken) {
			c.token = ""
		}
		return nil, fmt.Errorf("%s: %w", address, err)
	}
	if socket.limits.Token != "" {
		c.token = socket.limits.Token
	}
	if socket.limits.Session != resumed {
		session = nil
	}
	conn := newConnection(c.alive, &c.goroutines, socket, session, c.hello(0, true))
	c.current.Store(conn)
	return conn, nil
}

func (c *Client) hello(session uint64, wantSession bool) *kvnodepb.Hello {
	hello := &kvnodepb.Hello{
		VersionMin: 1, VersionMax: 1, ClientName: "kvnode-go", Token: c.token,
		Session: session, WantSession: wantSession,
	}
	if c.token == "" {
		hello.User, hello.Password = c.config.User, c.config.Password
	}
	return hello
}

const rateLimitedPause = 200 * time.Millisecond

// retry runs attempt on one connection after another, until its result is final.
func (c *Client) retry(ctx context.Context, attempt func(*connection) error) (err error) {
	for ctx.Err() == nil {
		if c.alive.Err() != nil {
			return ErrClosed
		}
		var conn *connection
		previous := err
		if conn, err = c.connect(ctx); err == nil {
			if err = attempt(conn); err == nil {
				return nil
			}
		} else if ctx.Err() != nil {
			// Most calls end in the pause between two attempts, which has no address or reason.
			return errors.Join(ctx.Err(), err, previous)
		}
		needsLogin := codeOf(err) == ErrUserEmpty && c.config.User != ""
		if !codes[codeOf(err)].retry && !needsLogin {
			return err
		}
		if conn == nil {
			continue
		}
		err = fmt.Errorf("%s: %w", conn.socket.tcp.RemoteAddr(), err)
		if codeOf(err) == ErrRateLimited { // All members have the same limit.
			select {
			case <-time.After(rateLimitedPause):
			case <-ctx.Done():
			}
			continue
		}
		// A caller that gives up says nothing about the member, unless that is silent too.
		if ctx.Err() == nil || conn.socket.silent.Load() > 1 {
			conn.retire()
		}
	}
	return errors.Join(ctx.Err(), err)
}

// A call is one request through all its attempts.
type call struct {
	request
	session       *session // that the sequence belongs to
	maybeExecuted bool
}

func (c *call) attempt(ctx context.Context, conn *connection) (body []byte, err error) {
	if c.kind.write && (c.session == nil || c.session != conn.currentSession()) {
		if c.maybeExecuted {
			return nil, ErrOutcomeUnknown
		}
		c.releaseSequence()
		session, err := conn.needSession(ctx)
		if err == nil {
			c.sequence, err = session.begin(ctx)
		}
		if err != nil {
			return nil, err
		}
		c.session = session
	}
	response, err := conn.call(ctx, c.request)
	if err == nil {
		return response.body, nil
	}
	code := codeOf(err)
	if code == ErrApplied || response.state&stateFinal != 0 {
		c.maybeExecuted = false // This is the outcome of all attempts.
	}
	c.maybeExecuted = c.maybeExecuted || c.kind.write && codes[code].ambiguous
	if context.Cause(conn.alive) == errTooSlow {
		c.patience *= 2
	}
	if code == ErrOutcomeUnknown { // The next HELLO tells whether the session has ended.
		c.releaseSequence()
		err = connectionLost(errors.New("the session or the sequence is gone"))
	}
	return response.body, err
}

func (c *call) releaseSequence() {
	if c.session != nil {
		c.session.finish(c.sequence)
		c.session = nil
	}
}

// do sends a request, and returns out filled with the response.
func do[R proto.Message](ctx context.Context, c *Client, k kind, in proto.Message, out R) (R, error) {
	var none R
	body, err := proto.Marshal(in)
	if err != nil {
		return none, err
	}
	call := call{request: request{kind: k, body: body, patience: 1}}
	defer call.releaseSequence()
	err = c.retry(ctx, func(conn *connection) (err error) {
		body, err = call.attempt(ctx, conn)
		return err
	})
	if err == nil {
		return out, proto.Unmarshal(body, out)
	}
	if call.maybeExecuted {
		err = errors.Join(ErrOutcomeUnknown, err)
	}
	return none, err
}
