package main

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// operations returns functions that each send a request, and count the keys that it concerns.
func operations(url, key string) map[string]func() int {
	ctx, client := context.Background(), must(clientv3.NewFromURL(url))
	return map[string]func() int{
		"put":  func() int { must(client.Put(ctx, key, value)); return 1 },
		"get":  func() int { return len(must(client.Get(ctx, key)).Kvs) },
		"list": func() int { return len(must(client.Get(ctx, key, clientv3.WithPrefix())).Kvs) },
	}
}
