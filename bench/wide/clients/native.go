package main

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvnode"
)

// operations returns functions that each send a request, and count the keys that it concerns.
func operations(url, key string) map[string]func() int {
	ctx, client := context.Background(), must(kvnode.New(kvnode.Config{Endpoints: []string{url}}))
	put := &pb.PutRequest{Key: []byte(key), Value: []byte(value)}
	return map[string]func() int{
		"put":  func() int { must(client.Put(ctx, put)); return 1 },
		"get":  func() int { return len(must(client.Range(ctx, &pb.RangeRequest{Key: put.Key})).Kvs) },
		"list": func() int { return len(must(client.Range(ctx, kvnode.Prefix(key))).Kvs) },
	}
}
