package zmtp

// The client's side of https://rfc.zeromq.org/spec/26. C and S are the permanent keys of the client
// and the server, and C' and S' those of this connection. Box[X](A->B) encrypts X from A to B.
//
//	client  HELLO     version, padding, C', counter, Box[64 zeros](C'->S)
//	server  WELCOME   random nonce, Box[S', cookie](S->C')
//	client  INITIATE  cookie, counter, Box[C, random nonce, Box[C', S](C->S'), metadata](C'->S')
//	server  READY     counter, Box[metadata](S'->C')
//	both    MESSAGE   counter, Box[flags, message](C'->S' or S'->C')
//
// A nonce has 24 bytes: a text that names its use, and then the counter or the random bytes.

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"golang.org/x/crypto/nacl/box"
)

const (
	helloName    = "\x05HELLO"
	welcomeName  = "\x07WELCOME"
	initiateName = "\x08INITIATE"
	messageName  = "\x07MESSAGE"

	helloPaddingBytes = 72
	helloZeroBytes    = 64
	cookieBytes       = 96
	counterBytes      = 8
	randomNonceBytes  = 16

	boxedCommand = 2 // in the flags of a MESSAGE
)

var (
	errForged     = errors.New("a CURVE message is forged or corrupt")
	errOutOfOrder = errors.New("a CURVE message was replayed, reordered or removed")
)

func nonce(use string, suffix []byte) *[24]byte {
	var whole [24]byte
	copy(whole[copy(whole[:], use):], suffix)
	return &whole
}

// curveHandshake returns the cipher for the messages.
func (c *Conn) curveHandshake(keys *Keys, metadata []byte) (*cipher, error) {
	if err := c.greet("CURVE"); err != nil {
		return nil, err
	}
	public, secret, err := box.GenerateKey(rand.Reader)
	if err != nil {
		return nil, err
	}
	session := new(cipher)
	box.Precompute(&session.key, &keys.server, secret) // C' and S, until WELCOME has brought S'

	hello := slices.Concat([]byte(helloName), []byte{1, 0}, make([]byte, helloPaddingBytes), public[:])
	hello = session.appendBox(hello, "CurveZMQHELLO---", make([]byte, helloZeroBytes))
	welcome, err := c.command(hello, welcomeName)
	if err != nil {
		return nil, fmt.Errorf("the server's CURVE key may be another one: %w", err)
	}
	serverPublic, cookie, err := session.openWelcome(welcome)
	if err != nil {
		return nil, err
	}
	box.Precompute(&session.key, serverPublic, secret)

	vouch := make([]byte, randomNonceBytes)
	rand.Read(vouch)
	vouched := slices.Concat(public[:], keys.server[:])
	vouch = box.Seal(vouch, vouched, nonce("VOUCH---", vouch), serverPublic, &keys.secret)
	initiate := append([]byte(initiateName), cookie...)
	initiate = session.appendBox(initiate, "CurveZMQINITIATE", slices.Concat(keys.public[:], vouch, metadata))
	ready, err := c.command(initiate, readyName)
	if err != nil {
		return nil, fmt.Errorf("the server may not allow the client's CURVE key: %w", err)
	}
	if _, session.received, err = session.openBox(ready, "CurveZMQREADY---"); err != nil {
		return nil, err
	}
	return session, nil
}

// A cipher encrypts one connection. Its sender and its receiver share only the key.
type cipher struct {
	key            [keyBytes]byte
	sent, received uint64 // the last counter in each direction
	plain, sealed  []byte // the sender's buffers
}

func (c *cipher) openWelcome(welcome []byte) (serverPublic *[keyBytes]byte, cookie []byte, err error) {
	if len(welcome) != randomNonceBytes+box.Overhead+keyBytes+cookieBytes {
		return nil, nil, errMalformed
	}
	random, sealed := welcome[:randomNonceBytes], welcome[randomNonceBytes:]
	plain, ok := box.OpenAfterPrecomputation(nil, sealed, nonce("WELCOME-", random), &c.key)
	if !ok {
		return nil, nil, errForged
	}
	return (*[keyBytes]byte)(plain), plain[keyBytes:], nil
}

// appendBox appends the next counter, and the box with that nonce.
func (c *cipher) appendBox(buffer []byte, use string, plain []byte) []byte {
	c.sent++
	buffer = binary.BigEndian.AppendUint64(buffer, c.sent)
	return box.SealAfterPrecomputation(buffer, plain, nonce(use, buffer[len(buffer)-counterBytes:]), &c.key)
}

// openBox reverses appendBox.
func (c *cipher) openBox(data []byte, use string) (plain []byte, counter uint64, err error) {
	if len(data) < counterBytes {
		return nil, 0, errMalformed
	}
	plain, ok := box.OpenAfterPrecomputation(nil, data[counterBytes:], nonce(use, data[:counterBytes]), &c.key)
	if !ok {
		return nil, 0, errForged
	}
	return plain, binary.BigEndian.Uint64(data), nil
}

// seal returns a MESSAGE, which is valid until the next call.
func (c *cipher) seal(message []byte) []byte {
	const flags = 0
	c.plain = append(append(c.plain[:0], flags), message...)
	c.sealed = c.appendBox(append(c.sealed[:0], messageName...), "CurveZMQMESSAGEC", c.plain)
	return c.sealed
}

// open returns the contents of a MESSAGE, with the flags that a plain frame would have.
func (c *cipher) open(body []byte) (flags byte, message []byte, err error) {
	data, found := bytes.CutPrefix(body, []byte(messageName))
	if !found {
		return 0, nil, errForged
	}
	plain, counter, err := c.openBox(data, "CurveZMQMESSAGES")
	if err != nil {
		return 0, nil, err
	}
	// libzmq accepts any higher counter. Then a watch would miss the events of a removed message.
	if counter != c.received+1 {
		return 0, nil, errOutOfOrder
	}
	c.received = counter
	switch {
	case len(plain) > 0 && plain[0] == 0:
		return 0, plain[1:], nil
	case len(plain) > 0 && plain[0] == boxedCommand:
		return flagCommand, plain[1:], nil
	}
	return 0, nil, errMalformed
}
