// Command prober keeps trying each service of each member with etcd's Go client, over mutual TLS.
//
// At each tick, every member gets a put of a new key, a linearizable read and a keep-alive. No call
// waits for another. Every member also has a watch of all those keys.
//
// It prints a line of JSON for each call and event, and judges nothing. At the end of its input,
// it prints one for each key that the cluster has stored, and exits.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

const (
	prefix       = "/probes/"
	keyFormat    = prefix + "%d/%d" // the member that got the put, and the tick
	valueBytes   = 2000             // more than one packet, like most objects of Kubernetes
	leaseSeconds = 600
	callTimeout  = time.Second
	retryPause   = 100 * time.Millisecond
	patience     = 10 * time.Second
)

// Record in bench/network/records.py explains the fields.
type record struct {
	Kind     string  `json:"kind"`
	Member   int     `json:"member"`
	Tick     int     `json:"tick"`
	End      float64 `json:"end"`
	Error    string  `json:"error"`
	Revision int64   `json:"revision"`
}

type member struct {
	*clientv3.Client
	number int
	lease  clientv3.LeaseID
}

var firstTick time.Time

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func report(r record) {
	r.End = time.Since(firstTick).Seconds()
	fmt.Println(string(must(json.Marshal(r))))
}

func parseKey(stored *mvccpb.KeyValue) (writer, tick int) {
	must(fmt.Sscanf(string(stored.Key), keyFormat, &writer, &tick))
	return writer, tick
}

func connect(number int, url string, files transport.TLSInfo) member {
	// gRPC's usual back-off would hide for many seconds that a member is back.
	redial := grpc.WithConnectParams(grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: retryPause, Multiplier: 1, MaxDelay: retryPause},
		MinConnectTimeout: patience,
	})
	client := must(clientv3.New(clientv3.Config{
		Endpoints:   []string{url},
		TLS:         must(files.ClientConfig()),
		DialOptions: []grpc.DialOption{redial},
		Logger:      zap.NewNop(),
	}))
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	return member{client, number, must(client.Grant(ctx, leaseSeconds)).ID}
}

func (m member) call(kind string, tick int) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	var err error
	switch kind {
	case "write":
		_, err = m.Put(ctx, fmt.Sprintf(keyFormat, m.number, tick), strings.Repeat("v", valueBytes))
	case "read":
		_, err = m.Get(ctx, fmt.Sprintf(keyFormat, m.number, 0))
	case "lease":
		_, err = m.KeepAliveOnce(ctx, m.lease)
	}
	result := record{Kind: kind, Member: m.number, Tick: tick}
	if err != nil {
		result.Error = err.Error()
	}
	report(result)
}

// watch requires a leader, as Kubernetes does, and resumes whenever the member ends it.
func (m member) watch() {
	ctx := clientv3.WithRequireLeader(context.Background())
	for next := int64(1); ; time.Sleep(retryPause) {
		for response := range m.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(next)) {
			for _, event := range response.Events {
				_, tick := parseKey(event.Kv)
				report(record{Kind: "watch", Member: m.number, Tick: tick})
				next = event.Kv.ModRevision + 1
			}
		}
	}
}

func (m member) reportStored() error {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	list, err := m.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return err
	}
	for _, stored := range list.Kvs {
		writer, tick := parseKey(stored)
		report(record{Kind: "stored", Member: writer, Tick: tick, Revision: stored.ModRevision})
	}
	return nil
}

// probe returns when the input has ended, and no call is open.
func probe(members []member, interval time.Duration) {
	running, stop := context.WithCancel(context.Background())
	go func() {
		defer stop()
		must(io.Copy(io.Discard, os.Stdin))
	}()
	firstTick = time.Now()
	for _, m := range members {
		go m.watch()
	}
	var calls sync.WaitGroup
	for tick := 0; running.Err() == nil; tick++ {
		time.Sleep(time.Until(firstTick.Add(time.Duration(tick) * interval)))
		for _, m := range members {
			for _, kind := range []string{"write", "read", "lease"} {
				calls.Go(func() { m.call(kind, tick) })
			}
		}
	}
	calls.Wait()
}

func main() {
	var files transport.TLSInfo
	interval := flag.Duration("tick", time.Second, "the time between two ticks")
	flag.StringVar(&files.TrustedCAFile, "cacert", "", "the authority's certificate")
	flag.StringVar(&files.CertFile, "cert", "", "the client's certificate")
	flag.StringVar(&files.KeyFile, "key", "", "the client's key")
	flag.Parse()

	var members []member
	for number, url := range flag.Args() {
		members = append(members, connect(number, url, files))
	}
	probe(members, *interval)
	for _, m := range members {
		if m.reportStored() == nil {
			return
		}
	}
	log.Fatal("no member lists the keys")
}
