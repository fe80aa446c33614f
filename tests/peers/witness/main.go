// Command witness uses a store while it is replaced, and reports what its clients have lost.
//
// Each client is etcd's Go client with its default settings. It has its own connections, a
// session, a few writers that retry, and a watch on their keys.
//
// For each line of input, witness waits until every client has had another write acknowledged,
// and prints the number of acknowledged writes. At the end of the input, it prints a report in JSON.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// patience only ends a run that hangs.
const patience = 5 * time.Minute

// report has the fields of Report in tests/support/migration/witness.py, which describes them.
type report struct {
	Acknowledged int                `json:"acknowledged"`
	Refused      int                `json:"refused"`
	Reopened     int                `json:"reopened"`
	GapSeconds   map[string]float64 `json:"gap_seconds"`
	Faults       map[string]int     `json:"faults"`
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func waitUntil(what string, condition func() bool) {
	for begun := time.Now(); !condition(); time.Sleep(10 * time.Millisecond) {
		if time.Since(begun) > patience {
			log.Fatal("timed out: ", what)
		}
	}
}

func main() {
	spec := clientv3.ConfigSpec{
		DialTimeout: patience,
		Secure:      &clientv3.SecureConfig{},
		Auth:        &clientv3.AuthConfig{},
	}
	endpoints := flag.String("endpoints", "", "the members' client URLs")
	flag.StringVar(&spec.Secure.Cacert, "cacert", "", "the authority's certificate")
	flag.StringVar(&spec.Secure.Cert, "cert", "", "the clients' certificate")
	flag.StringVar(&spec.Secure.Key, "key", "", "the certificate's key")
	user := flag.String("user", "", "NAME:PASSWORD of every second client; the others use -cert")
	count := flag.Int("clients", 2, "the number of clients")
	rate := flag.Int("rate", 50, "writes per second, of all clients together")
	ttl := flag.Int("ttl", 10, "the sessions' time to live, in seconds")
	flag.Parse()
	spec.Endpoints = strings.Split(*endpoints, ",")

	writing, stopWriting := context.WithCancel(context.Background())
	clients := make([]*client, *count)
	for i := range clients {
		config := must(clientv3.NewClientConfig(&spec, zap.NewNop()))
		config.Logger = zap.NewNop()
		if i%2 == 1 {
			config.Username, config.Password, _ = strings.Cut(*user, ":")
		}
		clients[i] = newClient(*config, *ttl)
		clients[i].startWriters(writing, time.Duration(*count)*time.Second/time.Duration(*rate))
	}

	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		asked, total := time.Now(), 0
		for _, c := range clients {
			waitUntil("a write", func() bool { return c.hasWrittenSince(asked) })
			total += c.acknowledgedCount()
		}
		fmt.Println(total)
	}

	stopWriting()
	found := report{GapSeconds: map[string]float64{}, Faults: map[string]int{}}
	for _, c := range clients {
		c.finish(&found)
	}
	fmt.Println(string(must(json.Marshal(found))))
}
