// The adapter lets `kvnode conformance` drive this binding. See docs/conformance.md.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvnode"
	"kvnode/kvnodepb"
)

type command struct {
	kvnode.Config
	ID, Watch          int
	Op                 string
	Key, Value, Prefix []byte
	Lease              int64
	PrevKv             bool  `json:"prev_kv"`
	StartRevision      int64 `json:"start_revision"`
	Puts               []*pb.PutRequest
}

type object = map[string]any

var printing sync.Mutex

func reply(id int, fields object, err error) {
	if err != nil {
		code, _ := errors.AsType[kvnode.Code](err)
		fields = object{"error": err.Error(), "code": code}
		if applied, ok := errors.AsType[*kvnode.AppliedError](err); ok {
			fields["revision"] = applied.Revision
		}
	}
	fields["id"] = id
	printing.Lock()
	defer printing.Unlock()
	json.NewEncoder(os.Stdout).Encode(fields)
}

func run(ctx context.Context, client *kvnode.Client, c command) (object, error) {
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
	case "watch":
		return nil, watch(ctx, client, c)
	}
	return nil, fmt.Errorf("unknown op %q", c.Op)
}

func watch(ctx context.Context, client *kvnode.Client, c command) error {
	create := &pb.WatchCreateRequest{
		Key: c.Prefix, RangeEnd: kvnode.PrefixEnd(c.Prefix), StartRevision: c.StartRevision,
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
			reply(c.ID, object{}, err)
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
