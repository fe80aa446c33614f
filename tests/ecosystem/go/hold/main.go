// Hold keeps two watches and a lease open with etcd's Go client. See ../../holders.py.
package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func must[A any](result A, err error) A {
	if err != nil {
		panic(err)
	}
	return result
}

func main() {
	ctx := context.Background()
	// Grafana's dskit pings like this.
	config := clientv3.Config{
		Endpoints: strings.Split(os.Args[1], ","), DialKeepAliveTime: 10 * time.Second,
		PermitWithoutStream: true,
	}
	if ca := os.Getenv("ETCDCTL_CACERT"); ca != "" {
		config.TLS = must(transport.TLSInfo{
			TrustedCAFile: ca, CertFile: os.Getenv("ETCDCTL_CERT"), KeyFile: os.Getenv("ETCDCTL_KEY"),
		}.ClientConfig())
	}
	client := must(clientv3.New(config))
	for _, key := range []string{"a", "b"} {
		go func() {
			for response := range client.Watch(ctx, key, clientv3.WithRev(1)) {
				for _, event := range response.Events {
					fmt.Printf("event %s %s\n", key, event.Kv.Value)
				}
			}
			fmt.Println("error", key, "closed")
		}()
	}
	lease := must(client.Grant(ctx, 60)).ID
	must(client.Put(ctx, "lease/go", "", clientv3.WithLease(lease)))
	for range must(client.KeepAlive(ctx, lease)) {
	}
	fmt.Println("error lease closed")
	select {}
}
