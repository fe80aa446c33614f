package kvnode_test

import (
	"context"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvnode"
)

// No node has or allows this key.
const otherKey = "1234512345123451234512345123451234512345"

func TestOtherKeysGetNoConnection(t *testing.T) {
	connect(t, node)
	reasons := map[*kvnode.Curve]string{{ServerKey: otherKey, SecretKey: otherKey}: "CURVE"}
	if right := testCurve(); right != nil {
		reasons = map[*kvnode.Curve]string{
			nil: "CURVE",
			{ServerKey: otherKey, SecretKey: right.SecretKey}: "the server's CURVE key",
			{ServerKey: right.ServerKey, SecretKey: otherKey}: "the client's CURVE key",
		}
	}
	for curve, reason := range reasons {
		client := must(kvnode.New(kvnode.Config{Endpoints: []string{node}, Curve: curve}))
		defer client.Close()
		// On a busy machine, the deadline may come before the server's answer.
		for wait := 200 * time.Millisecond; ; wait *= 2 {
			ctx, cancel := context.WithTimeout(t.Context(), wait)
			_, err := client.Put(ctx, &pb.PutRequest{Key: []byte(t.Name())})
			cancel()
			wantError(t, err, context.DeadlineExceeded)
			if strings.Contains(err.Error(), reason) {
				break
			} else if wait > 5*time.Second {
				t.Fatalf("%v does not name %s", err, reason)
			}
		}
	}
}

func TestInvalidKeysAreRefused(t *testing.T) {
	create := func(server, secret string) error {
		curve := &kvnode.Curve{ServerKey: server, SecretKey: secret}
		_, err := kvnode.New(kvnode.Config{Endpoints: []string{"tcp://127.0.0.1:1"}, Curve: curve})
		return err
	}
	wantError(t, create(otherKey+"\n", " "+otherKey+"\r\n"), nil)
	wantError(t, create(otherKey, "%nSc0"+otherKey[5:]), nil) // the highest word
	invalid := []string{"", "alice.curve", otherKey[1:], otherKey + "12345", "~" + otherKey[1:], "%nSc1" + otherKey[5:]}
	for _, key := range invalid {
		for _, err := range []error{create(key, otherKey), create(otherKey, key), create(key, key)} {
			if err == nil || strings.Contains(err.Error(), "12345") {
				t.Errorf("%q: %v", key, err)
			}
		}
	}
	if create(strings.Repeat("0", 40), otherKey) == nil {
		t.Error("a server key of zeros was accepted")
	}
}
