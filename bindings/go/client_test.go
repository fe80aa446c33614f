// These tests cover what `kvnode conformance` does not. They write to the empty cluster in
// KVNODE_TEST_ENDPOINT. KVNODE_TEST_CURVE is Config.Curve as JSON, if it needs keys.
package kvnode_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvnode"
	"kvnode/kvnodepb"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func testCurve() (curve *kvnode.Curve) {
	if text := os.Getenv("KVNODE_TEST_CURVE"); text != "" {
		must(0, json.Unmarshal([]byte(text), &curve))
	}
	return curve
}

func connect(t *testing.T, endpoint string) (*kvnode.Client, context.Context, []byte) {
	if endpoint == "" {
		t.Skip("KVNODE_TEST_ENDPOINT is not set")
	}
	client := must(kvnode.New(kvnode.Config{Endpoints: []string{endpoint}, Curve: testCurve()}))
	t.Cleanup(client.Close)
	return client, t.Context(), []byte(t.Name())
}

func wantError(t *testing.T, err, wanted error) {
	t.Helper()
	if !errors.Is(err, wanted) || errors.Is(err, kvnode.ErrOutcomeUnknown) {
		t.Fatalf("got %v, want %v", err, wanted)
	}
}

var node = os.Getenv("KVNODE_TEST_ENDPOINT")

func TestOtherRequests(t *testing.T) {
	client, ctx, key := connect(t, node)
	lease := must(client.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 600})).ID
	if r := must(client.LeaseKeepAlive(ctx, &pb.LeaseKeepAliveRequest{ID: lease})); r.TTL != 600 {
		t.Fatal(r)
	}
	put := &pb.PutRequest{Key: key, Lease: lease}
	success := []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}}
	revision := must(client.Txn(ctx, &pb.TxnRequest{Success: success})).Header.Revision
	if r := must(client.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: key})); r.Deleted != 1 {
		t.Fatal(r)
	}
	must(client.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease}))
	_, err := client.Put(ctx, put)
	wantError(t, err, kvnode.ErrLeaseNotFound)
	must(client.Compact(ctx, &pb.CompactionRequest{Revision: revision + 1}))
	_, err = client.Range(ctx, &pb.RangeRequest{Key: key, Revision: revision})
	wantError(t, err, kvnode.ErrCompacted)
	_, err = client.Range(ctx, &pb.RangeRequest{Key: key, Revision: 1 << 60})
	wantError(t, err, kvnode.ErrFutureRev)
	_, err = client.Put(ctx, &pb.PutRequest{Key: key, Value: make([]byte, 70<<20)})
	wantError(t, err, kvnode.ErrRequestTooLarge)
}

func TestSortWithoutOrder(t *testing.T) {
	client, ctx, _ := connect(t, node)
	for _, name := range []string{"c", "d", "b", "a"} {
		must(client.Put(ctx, &pb.PutRequest{Key: []byte("sorted/" + name), Value: []byte(name)}))
	}
	oldest := kvnode.Prefix("sorted/")
	oldest.SortTarget, oldest.Limit = pb.RangeRequest_MOD, 1
	inner := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: oldest}}}}
	outer := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: inner}}}}
	nested := must(client.Txn(ctx, outer)).Responses[0].GetResponseTxn().Responses[0].GetResponseRange()
	for _, r := range []*pb.RangeResponse{must(client.Range(ctx, oldest)), nested} {
		if string(r.Kvs[0].Value) != "c" {
			t.Fatal(r)
		}
	}
	if oldest.SortOrder != pb.RangeRequest_NONE {
		t.Fatal("the caller's request was changed")
	}
}

func TestPublish(t *testing.T) {
	client, ctx, key := connect(t, node)
	var puts []*pb.PutRequest
	for i := range byte(20) { // It is larger than a batch may be.
		puts = append(puts, &pb.PutRequest{Key: append([]byte(t.Name()), i), Value: make([]byte, 1<<20)})
	}
	r := must(client.Publish(ctx, &kvnodepb.PublishRequest{Puts: puts}))
	if r.Applied != 20 || r.FirstRevision != r.LastRevision {
		t.Fatal(r)
	}
	must(client.Put(ctx, &pb.PutRequest{Key: key}))
	_, err := client.Publish(ctx, &kvnodepb.PublishRequest{Deletes: [][]byte{key}, Revision: r.LastRevision})
	wantError(t, err, kvnode.ErrConflict)
}

func TestCompareNeedsItsTarget(t *testing.T) {
	client, ctx, key := connect(t, node)
	operands := []*pb.Compare{ // in the order of their targets
		{TargetUnion: &pb.Compare_Version{}}, {TargetUnion: &pb.Compare_CreateRevision{}},
		{TargetUnion: &pb.Compare_ModRevision{}}, {TargetUnion: &pb.Compare_Value{}},
		{TargetUnion: &pb.Compare_Lease{}}, {},
	}
	for right, compare := range operands {
		for target := range pb.Compare_LEASE + 1 {
			compare.Key, compare.Target = key, target
			nested := &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Compare: []*pb.Compare{compare}}}
			_, err := client.Txn(ctx, &pb.TxnRequest{Failure: []*pb.RequestOp{{Request: nested}}})
			if int(target) == right {
				wantError(t, err, nil)
			} else {
				wantError(t, err, kvnode.ErrCompare)
			}
		}
	}
}

func TestStamps(t *testing.T) {
	client, ctx, key := connect(t, node)
	keys, second := kvnode.Prefix(t.Name()), []byte(t.Name()+"2")
	puts := []*pb.PutRequest{{Key: key}, {Key: second}}
	must(client.Publish(ctx, &kvnodepb.PublishRequest{Puts: puts, Message: "why"}))
	found := must(client.Range(ctx, kvnode.WithStamps(keys)))
	stamp := kvnode.RangeStamps(found)[found.Kvs[1].ModRevision]
	wanted := kvnode.Stamp{Time: stamp.Time, Author: "127.0.0.1", Kind: kvnode.AuthorAddress, Message: "why"}
	if stamp != wanted || time.Since(stamp.Time).Abs() > time.Hour {
		t.Fatal(stamp)
	}
	watch := &pb.WatchCreateRequest{Key: keys.Key, RangeEnd: keys.RangeEnd, PrevKv: true}
	for r, err := range client.Watch(ctx, kvnode.WithStamps(watch)) {
		if must(r, err).Created {
			puts[0].Key = []byte(t.Name() + "new")
			must(client.Publish(ctx, &kvnodepb.PublishRequest{Puts: puts, Message: "again"}))
			continue
		}
		stamps, last := kvnode.WatchStamps(r), r.Events[1]
		if stamps[last.Kv.ModRevision].Message != "again" || stamps[last.PrevKv.ModRevision] != stamp {
			t.Fatal(stamps)
		}
		break
	}
}

func TestCloseEndsALease(t *testing.T) {
	client, ctx, _ := connect(t, node)
	lease := must(client.Lease(ctx, 600))
	client.Close()
	<-lease.Context().Done()
	wantError(t, context.Cause(lease.Context()), kvnode.ErrClosed)
}

func TestReadsOpenNoSession(t *testing.T) {
	client, ctx, key := connect(t, node)
	read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: kvnode.Prefix(string(key))}}
	must(client.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{read}}))
	if client.HasSession() {
		t.Fatal("a transaction without writes has opened a session")
	}
}

func TestManyGoroutines(t *testing.T) {
	client, ctx, key := connect(t, node)
	var group sync.WaitGroup
	for range 6000 {
		group.Go(func() { must(client.Put(ctx, &pb.PutRequest{Key: key})) })
	}
	group.Wait()
	if kv := must(client.Range(ctx, &pb.RangeRequest{Key: key})).Kvs[0]; kv.Version != 6000 {
		t.Fatal(kv)
	}
}

func TestABurstIsSentWhileAllProcessorsAreBusy(t *testing.T) {
	client, ctx, key := connect(t, node)
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	for range 8 * runtime.GOMAXPROCS(0) {
		go func() {
			for ctx.Err() == nil {
			}
		}()
	}
	put := &pb.PutRequest{Key: key, Value: make([]byte, 10_000)} // Each needs its own message.
	results := make(chan error, 1000)
	for range cap(results) {
		go func() {
			_, err := client.Put(ctx, put)
			results <- err
		}()
	}
	for range cap(results) {
		if err := <-results; err != nil {
			t.Fatal(err)
		}
	}
}

// The sizes put the borders of the pieces anywhere in a response. Some calls give up at once, and
// their late responses must reach nobody else.
func TestEachCallGetsItsOwnResponse(t *testing.T) {
	client, ctx, _ := connect(t, node)
	var group sync.WaitGroup
	for n := range 300 {
		group.Go(func() {
			key, value := fmt.Appendf(nil, "own/%d", n), bytes.Repeat([]byte{byte(n)}, n*n/2)
			must(client.Put(ctx, &pb.PutRequest{Key: key, Value: value}))
			for range 10 {
				impatient, cancel := context.WithTimeout(ctx, 100*time.Microsecond)
				client.Range(impatient, &pb.RangeRequest{Key: []byte("missing")})
				cancel()
				found := must(client.Range(ctx, &pb.RangeRequest{Key: key})).Kvs
				if len(found) != 1 || !bytes.Equal(found[0].Value, value) {
					t.Errorf("%s got another response", key)
				}
			}
		})
	}
	group.Wait()
}

func TestCloseEndsAllCalls(t *testing.T) {
	client, ctx, key := connect(t, node)
	var running, ended sync.WaitGroup
	for range 300 {
		running.Add(1)
		ended.Go(func() {
			_, err := client.Range(ctx, &pb.RangeRequest{Key: key})
			for running.Done(); err == nil; {
				_, err = client.Range(ctx, &pb.RangeRequest{Key: key})
			}
			if !errors.Is(err, kvnode.ErrClosed) {
				t.Error(err)
			}
		})
	}
	running.Wait()
	client.Close()
	ended.Wait()
}

func TestCloseEndsAWatch(t *testing.T) {
	client, ctx, key := connect(t, node)
	var err error
	for _, err = range client.Watch(ctx, &pb.WatchCreateRequest{Key: key}) {
		client.Close()
	}
	wantError(t, err, kvnode.ErrClosed)
}

func TestDeadline(t *testing.T) {
	client, ctx, key := connect(t, "tcp://127.0.0.1:1")
	ctx, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
	defer cancel()
	_, err := client.Put(ctx, &pb.PutRequest{Key: key})
	wantError(t, err, context.DeadlineExceeded)
}

func TestTheErrorNamesTheAddressThatFailed(t *testing.T) {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	client, ctx, key := connect(t, "tcp://"+listener.Addr().String())
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		must(listener.Accept()).Close()
		// This aims at the pause before the next attempt, but any moment must give the address.
		time.AfterFunc(10*time.Millisecond, cancel)
	}()
	_, err := client.Put(ctx, &pb.PutRequest{Key: key})
	wantError(t, err, context.Canceled)
	if !strings.Contains(err.Error(), listener.Addr().String()) {
		t.Fatal(err)
	}
}

func TestALoginWithoutEffectIsRefused(t *testing.T) {
	for i, config := range []kvnode.Config{
		{Endpoints: []string{"tcp://a:1"}, Password: "s3cret"},
		{Endpoints: []string{"tcp://ann:s3cret@a:1"}},
		{Endpoints: []string{"tcp://a:1", "https://ann:s3cret@a:1"}},
	} {
		if _, err := kvnode.New(config); err == nil || strings.Contains(err.Error(), "s3cret") {
			t.Errorf("config %d: %v", i, err)
		}
	}
}
