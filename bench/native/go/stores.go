package main

import (
	"context"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvnode"
)

// A store is one connection. Its get returns the value.
type store struct {
	put func(ctx context.Context, key string, value []byte)
	get func(ctx context.Context, key string) []byte
}

func connectToKvnode(url string, config kvnode.Config, serializable bool) store {
	config.Endpoints = []string{url}
	client := must(kvnode.New(config))
	return store{
		put: func(ctx context.Context, key string, value []byte) {
			must(client.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: value}))
		},
		get: func(ctx context.Context, key string) []byte {
			request := &pb.RangeRequest{Key: []byte(key), Serializable: serializable}
			return must(client.Range(ctx, request)).Kvs[0].Value
		},
	}
}

func connectToNATS(ctx context.Context, url string, isEmpty bool) store {
	streams := must(jetstream.New(must(nats.Connect(url))))
	if isEmpty {
		must(streams.CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: "bench", Replicas: 3}))
	}
	bucket := must(streams.KeyValue(ctx, "bench"))
	return store{
		put: func(ctx context.Context, key string, value []byte) {
			must(bucket.Put(ctx, key, value))
		},
		get: func(ctx context.Context, key string) []byte {
			return must(bucket.Get(ctx, key)).Value()
		},
	}
}
