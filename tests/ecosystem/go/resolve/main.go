// Resolve finds a service with etcd's gRPC resolver.
//
//	resolve ENDPOINT,... SERVICE
//
// It starts two gRPC servers and prints their addresses, for the caller to register. Then it calls
// the service by name, and prints the address that responds whenever that changes.
package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func serve() net.Addr {
	listener, server := must(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer()
	grpc_health_v1.RegisterHealthServer(server, health.NewServer())
	go server.Serve(listener)
	return listener.Addr()
}

func main() {
	fmt.Println("serving", serve(), serve())
	store := must(clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")}))
	service := grpc_health_v1.NewHealthClient(must(grpc.NewClient("etcd:///"+os.Args[2],
		grpc.WithResolvers(must(resolver.NewBuilder(store))),
		grpc.WithTransportCredentials(insecure.NewCredentials()))))
	last := ""
	for range time.Tick(20 * time.Millisecond) {
		var from peer.Peer
		_, err := service.Check(context.Background(), &grpc_health_v1.HealthCheckRequest{}, grpc.Peer(&from))
		if err == nil && from.Addr.String() != last {
			last = from.Addr.String()
			fmt.Println("reached", last)
		}
	}
}
