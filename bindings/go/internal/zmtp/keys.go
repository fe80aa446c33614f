package zmtp

import (
	"crypto/ecdh"
	"encoding/binary"
	"errors"
	"math"
	"slices"
	"strings"
)

const keyBytes = 32

// Z85 (https://rfc.zeromq.org/spec/32) writes each four bytes as five digits of base 85.
const (
	z85Digits        = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#"
	z85DigitsPerWord = 5
	keyDigits        = 40
)

// Keys are the permanent keys of a CURVE client.
type Keys struct {
	server, public, secret [keyBytes]byte
}

// ParseKeys takes the server's public key and the client's secret key, in Z85. It ignores white
// space around them. Its errors don't show a key.
func ParseKeys(server, secret string) (*Keys, error) {
	serverKey, err := ecdh.X25519().NewPublicKey(decodeKey(server))
	if err != nil {
		return nil, errors.New("the server's key must be 40 characters of Z85")
	}
	secretKey, err := ecdh.X25519().NewPrivateKey(decodeKey(secret))
	if err != nil {
		return nil, errors.New("the secret key must be 40 characters of Z85")
	}
	// With a placeholder such as 40 zeros, anybody could compute the shared key.
	if _, err := secretKey.ECDH(serverKey); err != nil {
		return nil, errors.New("the server's key is not a valid public key")
	}
	return &Keys{
		server: [keyBytes]byte(serverKey.Bytes()),
		public: [keyBytes]byte(secretKey.PublicKey().Bytes()),
		secret: [keyBytes]byte(secretKey.Bytes()),
	}, nil
}

// decodeKey returns nil unless the text is a key.
func decodeKey(text string) (key []byte) {
	digits := []byte(strings.TrimSpace(text))
	if len(digits) != keyDigits {
		return nil
	}
	for group := range slices.Chunk(digits, z85DigitsPerWord) {
		var word uint64
		for _, character := range group {
			digit := strings.IndexByte(z85Digits, character)
			if digit < 0 {
				return nil
			}
			word = word*uint64(len(z85Digits)) + uint64(digit)
		}
		if word > math.MaxUint32 {
			return nil
		}
		key = binary.BigEndian.AppendUint32(key, uint32(word))
	}
	return key
}
