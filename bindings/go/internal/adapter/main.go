// The adapter lets `kvnode conformance` drive this binding. See docs/reference/adapter.md.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvnode"
	"kvnode/kvnodepb"
)

type command struct {
	kvnode.Config
	ID, Watch, Mirror   int
	Revision            int64
	ServerKey           string `json:"server_key"`
	SecretKey           string `json:"secret_key"`
	Op, Branch          string
	Key, Value, Prefix  []byte
	Lease, Version, TTL int64
	Serializable        bool
	PrevKv              bool  `json:"prev_kv"`
	StartRevision       int64 `json:"start_revision"`
	TimeoutMs           int64 `json:"timeout_ms"`
	Puts                []*pb.PutRequest
}

type object = map[string]any

var (
	printing sync.Mutex
	leases   sync.Map // by the id of their command
	mirrors  sync.Map // likewise
)

func reply(id int, fields object, err error) {
	if err != nil {
		code, _ := errors.AsType[kvnode.Code](err)
		fields = object{"error": err.Error(), "code": code}
		if applied, ok := errors.AsType[*kvnode.AppliedError](err); ok {
			fields["revision"], fields["succeeded"] = applied.Revision, applied.Succeeded
		}
	}
	fields["id"] = id
	printing.Lock()
	defer printing.Unlock()
	json.NewEncoder(os.Stdout).Encode(fields)
}

func run(ctx context.Context, client *kvnode.Client, c command) (object, error) {
	if c.TimeoutMs > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Duration(c.TimeoutMs)*time.Millisecond)
		defer cancel()
	}
	switch c.Op {
	case "put":
		put := &pb.PutRequest{Key: c.Key, Value: c.Value, Lease: c.Lease, PrevKv: c.PrevKv}
		r, err := client.Put(ctx, put)
		return object{"revision": r.GetHeader().GetRevision()}, err
	case "get":
		r, err := client.Range(ctx, &pb.RangeRequest{Key: c.Key})
		if len(r.GetKvs()) == 0 {
			return object{"value": nil}, err
		}
		return object{"value": notNil(r.Kvs[0].Value)}, nil
	case "put_batch":
		r, err := client.PutBatch(ctx, &kvnodepb.PutBatch{Puts: c.Puts})
		refused := []object{}
		for _, item := range r.GetRefused() {
			refused = append(refused, object{"index": item.Index, "code": item.Code})
		}
		return object{"refused": refused}, err
	case "range":
		request := kvnode.Prefix(string(c.Prefix))
		request.KeysOnly, request.Serializable = true, c.Serializable
		r, err := client.Range(ctx, request)
		keys := [][]byte{}
		for _, kv := range r.GetKvs() {
			keys = append(keys, kv.Key)
		}
		return object{"keys": keys}, err
	case "txn":
		version := &pb.Compare_Version{Version: c.Version}
		put := &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: c.Key, Value: c.Value}}
		txn := &pb.TxnRequest{
			Compare: []*pb.Compare{{Key: c.Key, Target: pb.Compare_VERSION, TargetUnion: version}},
			Success: []*pb.RequestOp{{Request: put}},
		}
		if c.Branch == "failure" {
			txn.Success, txn.Failure = nil, txn.Success
		}
		r, err := client.Txn(ctx, txn)
		return object{"succeeded": r.GetSucceeded(), "revision": r.GetHeader().GetRevision()}, err
	case "lease":
		lease, err := client.Lease(ctx, c.TTL)
		if err == nil {
			leases.Store(int64(c.ID), lease)
			reply(c.ID, object{"granted": true}, nil)
			<-lease.Context().Done()
		}
		return object{"lost": true}, err
	case "revoke":
		lease, _ := leases.Load(c.Lease)
		return object{}, lease.(*kvnode.Lease).Close()
	case "watch":
		return nil, watch(ctx, client, c)
	case "mirror":
		mirror, err := client.Mirror(ctx, string(c.Prefix))
		mirrors.Store(c.ID, mirror)
		return object{}, err
	case "view":
		mirror, _ := mirrors.Load(c.Mirror)
		return view(ctx, mirror.(*kvnode.Mirror), c.Revision)
	case "curve":
		c.Curve = &kvnode.Curve{ServerKey: c.ServerKey, SecretKey: c.SecretKey}
		encrypted, err := kvnode.New(c.Config)
		if err == nil {
			_, err = encrypted.Range(ctx, &pb.RangeRequest{Key: c.Key})
		}
		return object{}, err
	}
	return nil, fmt.Errorf("unknown op %q", c.Op)
}

func watch(ctx context.Context, client *kvnode.Client, c command) error {
	create := &pb.WatchCreateRequest{
		Key: c.Prefix, RangeEnd: kvnode.PrefixEnd(c.Prefix), StartRevision: c.StartRevision,
		PrevKv: true,
	}
	for r, err := range client.Watch(ctx, create) {
		if err != nil {
			return err
		}
		if r.Created {
			reply(c.ID, object{"created": true}, nil)
		}
		for _, e := range r.Events {
			reply(c.ID, object{
				"type": e.Type.String(), "key": e.Kv.Key, "value": notNil(e.Kv.Value),
				"revision": e.Kv.ModRevision,
			}, nil)
		}
	}
	return errors.New("the watch ended without an error")
}

func view(ctx context.Context, mirror *kvnode.Mirror, revision int64) (object, error) {
	var err error
	if revision != 0 {
		err = mirror.WaitForRevision(ctx, revision)
	}
	stale := mirror.Stale() // before the snapshot, because the mirror may catch up in between
	values, revision := mirror.Snapshot()
	kvs := []object{}
	for key, value := range values {
		kvs = append(kvs, object{"key": []byte(key), "value": []byte(value)})
	}
	return object{"kvs": kvs, "revision": revision, "stale": stale}, err
}

// notNil keeps an empty value from becoming JSON's null.
func notNil(value []byte) []byte {
	return append([]byte{}, value...)
}

func main() {
	var client *kvnode.Client
	cancels := map[int]context.CancelFunc{}
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var c command
		err := input.Decode(&c)
		if err != nil {
			log.Fatal(err)
		}
		switch c.Op {
		case "connect":
			client, err = kvnode.New(c.Config)
			parts := []string{"login", "put_batch", "range", "txn", "lease", "watch", "mirror", "deadline", "curve"}
			reply(c.ID, object{"parts": parts}, err)
		case "cancel":
			cancels[c.Watch]()
			reply(c.ID, object{}, nil)
		case "close":
			client.Close()
			reply(c.ID, object{}, nil)
		default:
			ctx, cancel := context.WithCancel(context.Background())
			cancels[c.ID] = cancel
			go func(client *kvnode.Client) {
				fields, err := run(ctx, client, c)
				reply(c.ID, fields, err)
			}(client)
		}
	}
}
