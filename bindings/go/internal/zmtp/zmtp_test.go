// These tests play the server in memory. The package kvnode tests this one against libzmq.
package zmtp

import (
	"bufio"
	"bytes"
	"crypto/rand"
	"errors"
	"io"
	"net"
	"slices"
	"testing"

	"golang.org/x/crypto/nacl/box"
)

var sessionKey = [keyBytes]byte{1}

func frame(flags byte, body []byte) []byte {
	var encoded bytes.Buffer
	c := Conn{writer: bufio.NewWriter(&encoded)}
	c.writeFrame(flags, body)
	c.Flush()
	return encoded.Bytes()
}

// serverFrames returns a MESSAGE for each text, which starts with the flags.
func serverFrames(texts ...string) (frames [][]byte) {
	server := cipher{key: sessionKey}
	for _, text := range texts {
		frames = append(frames, frame(0, server.appendBox([]byte(messageName), "CurveZMQMESSAGES", []byte(text))))
	}
	return frames
}

// receiveAll returns the messages before the first error.
func receiveAll(stream []byte, c *cipher) (messages []string, err error) {
	conn := Conn{reader: bufio.NewReader(bytes.NewReader(stream)), cipher: c}
	for {
		message, err := conn.Receive()
		if err != nil {
			return messages, err
		}
		messages = append(messages, string(message))
	}
}

func TestOnlyTheServersMessagesInTheirOrderAreAccepted(t *testing.T) {
	sent := serverFrames("\x00a", "\x00b", "\x00c")
	a, b, c := sent[0], sent[1], sent[2]
	client := cipher{key: sessionKey, sent: 1}
	for name, test := range map[string]struct {
		frames   [][]byte
		accepted []string
		err      error
	}{
		"intact":       {sent, []string{"a", "b", "c"}, io.EOF},
		"command":      {serverFrames("\x02\x04PING", "\x00a"), []string{"a"}, io.EOF},
		"replayed":     {[][]byte{a, a, b}, []string{"a"}, errOutOfOrder},
		"reordered":    {[][]byte{a, c, b}, []string{"a"}, errOutOfOrder},
		"removed":      {[][]byte{b, c}, nil, errOutOfOrder},
		"reflected":    {[][]byte{a, frame(0, client.seal([]byte("b")))}, []string{"a"}, errForged},
		"plain text":   {[][]byte{a, frame(0, []byte("b"))}, []string{"a"}, errForged},
		"bare command": {[][]byte{a, frame(flagCommand, []byte("\x04PING")), b}, []string{"a"}, errForged},
		"no flags":     {serverFrames(""), nil, errMalformed},
		"two parts":    {serverFrames("\x01a", "\x00b"), nil, errMalformed},
	} {
		accepted, err := receiveAll(slices.Concat(test.frames...), &cipher{key: sessionKey})
		if !slices.Equal(accepted, test.accepted) || !errors.Is(err, test.err) {
			t.Errorf("%s: got %q and %v", name, accepted, err)
		}
	}
}

func TestEachChangedBitIsNoticed(t *testing.T) {
	intact := serverFrames("\x00message")[0]
	for bit := 8; bit < 8*len(intact); bit++ { // The frame's own flags have no meaning.
		changed := slices.Clone(intact)
		changed[bit/8] ^= 1 << (bit % 8)
		if accepted, _ := receiveAll(changed, &cipher{key: sessionKey}); accepted != nil {
			t.Errorf("bit %d: got %q", bit, accepted)
		}
	}
}

func TestTheSizeOfAFrameIsLimited(t *testing.T) {
	for size, wanted := range map[int]error{0: io.EOF, 255: io.EOF, 256: io.EOF, frameBytesMax: io.EOF, frameBytesMax + 1: errMalformed} {
		accepted, err := receiveAll(frame(0, make([]byte, size)), nil)
		if err != wanted || (err == io.EOF) != (len(accepted) == 1 && len(accepted[0]) == size) {
			t.Errorf("%d bytes: %v", size, err)
		}
	}
}

// openAgainst runs the handshake with a server that sends these bytes. It returns the client's bytes.
func openAgainst(stream []byte, keys *Keys) (sent []byte, err error) {
	var output bytes.Buffer
	_, err = Open(struct {
		io.Reader
		io.Writer
	}{bytes.NewReader(stream), &output}, keys, "routing id")
	return output.Bytes(), err
}

func TestAClientWithKeysNeverUsesPlainText(t *testing.T) {
	plainServer := append(greeting("NULL"), frame(flagCommand, []byte(readyName))...)
	if _, err := openAgainst(plainServer, nil); err != nil {
		t.Fatal(err)
	}
	oldServer := greeting("CURVE")
	oldServer[versionAt] = 2
	for _, stream := range [][]byte{plainServer, oldServer} {
		if sent, err := openAgainst(stream, new(Keys)); err == nil || !bytes.Equal(sent, greeting("CURVE")) {
			t.Errorf("sent %q, and got %v", sent, err)
		}
	}
}

// serve answers a handshake. It seals WELCOME with the secret key, and lets a test change READY.
func serve(stream net.Conn, secret *[keyBytes]byte, changeReady func([]byte) []byte) {
	defer stream.Close()
	c := Conn{reader: bufio.NewReader(stream), writer: bufio.NewWriter(stream)}
	c.reader.Discard(greetingBytes)
	stream.Write(greeting("CURVE"))
	_, hello, _ := c.readFrame()
	client := (*[keyBytes]byte)(hello[len(helloName)+2+helloPaddingBytes:])
	public, transient, _ := box.GenerateKey(rand.Reader)
	random := make([]byte, randomNonceBytes)
	welcome := append(public[:], make([]byte, cookieBytes)...)
	welcome = box.Seal(append([]byte(welcomeName), random...), welcome, nonce("WELCOME-", random), client, secret)
	c.command(welcome, initiateName)
	var session cipher
	box.Precompute(&session.key, client, transient)
	stream.Write(frame(flagCommand, changeReady(session.appendBox([]byte(readyName), "CurveZMQREADY---", nil))))
}

func TestTheHandshakeNeedsTheServersKey(t *testing.T) {
	public, secret, _ := box.GenerateKey(rand.Reader)
	_, impostor, _ := box.GenerateKey(rand.Reader)
	for name, test := range map[string]struct {
		secret      *[keyBytes]byte
		changeReady func([]byte) []byte
		err         error
	}{
		"intact":         {secret, slices.Clone[[]byte], nil},
		"forged WELCOME": {impostor, slices.Clone[[]byte], errForged},
		"forged READY":   {secret, func(ready []byte) []byte { return append(ready, 0) }, errForged},
		"empty READY":    {secret, func([]byte) []byte { return []byte(readyName) }, errMalformed},
	} {
		client, server := net.Pipe()
		go serve(server, test.secret, test.changeReady)
		if _, err := Open(client, &Keys{server: *public}, ""); !errors.Is(err, test.err) {
			t.Errorf("%s: %v", name, err)
		}
		client.Close()
	}
}

// FuzzReceive gives each parser any bytes. None may panic, and with CURVE none may be fooled.
func FuzzReceive(f *testing.F) {
	authentic := []string{"first", string(make([]byte, 300)), ""}
	f.Add(slices.Concat(serverFrames("\x00"+authentic[0], "\x00"+authentic[1], "\x00"+authentic[2])...))
	f.Add(frame(flagCommand, append([]byte(welcomeName), make([]byte, 160)...)))
	f.Add(frame(flagCommand, []byte(readyName)))
	f.Add([]byte{flagLong, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff})
	keys := &Keys{server: [keyBytes]byte{9}}
	f.Fuzz(func(t *testing.T, stream []byte) {
		receiveAll(stream, nil)
		openAgainst(stream, nil)
		openAgainst(append(greeting("NULL"), stream...), nil)
		if _, err := openAgainst(append(greeting("CURVE"), stream...), keys); err == nil {
			t.Error("a handshake succeeded without the server's key")
		}
		accepted, _ := receiveAll(stream, &cipher{key: sessionKey})
		if len(accepted) > len(authentic) || !slices.Equal(accepted, authentic[:len(accepted)]) {
			t.Errorf("accepted %q", accepted)
		}
		// These bytes are inside a valid box, which the fuzzer can't make.
		receiveAll(serverFrames(string(stream))[0], &cipher{key: sessionKey})
	})
}
