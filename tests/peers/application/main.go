// Command application uses a cluster as ordinary programs do, and prints all that they see.
//
// Each client is etcd's Go client with its default settings. It puts and reads the keys under r/,
// watches them, competes for a lock, and holds sessions of 2 to 5 s. Every second client logs in
// with a password, and the others with their certificate. The first client watches all keys.
//
// Each line of output is a record in JSON, which bench/planned/load.py describes. Each line of
// input lists the URLs that the clients use from then on. An empty line stops the requests, but not
// the watches. The program ends with its input.
package main

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"
)

type record map[string]any

var (
	output      = json.NewEncoder(os.Stdout)
	outputMutex sync.Mutex
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// now reads the clock of Python's time.monotonic_ns, so that all clients share one history.
func now() int64 {
	var moment unix.Timespec
	must(0, unix.ClockGettime(unix.CLOCK_MONOTONIC, &moment))
	return moment.Nano()
}

func main() {
	spec := clientv3.ConfigSpec{
		DialTimeout: time.Minute,
		Secure:      &clientv3.SecureConfig{},
		Auth:        &clientv3.AuthConfig{},
	}
	flag.StringVar(&spec.Secure.Cacert, "cacert", "", "the authority's certificate")
	flag.StringVar(&spec.Secure.Cert, "cert", "", "the clients' certificate")
	flag.StringVar(&spec.Secure.Key, "key", "", "the certificate's key")
	user := flag.String("user", "", "NAME:PASSWORD of every second client")
	count := flag.Int("clients", 4, "the number of clients")
	timeout := flag.Duration("timeout", 10*time.Second, "the time limit of a request")
	flag.Parse()
	spec.Endpoints = flag.Args()

	stores := make([]*clientv3.Client, *count)
	for i := range stores {
		config := must(clientv3.NewClientConfig(&spec, zap.NewNop()))
		config.Logger = zap.NewNop()
		if i%2 == 1 {
			config.Username, config.Password, _ = strings.Cut(*user, ":")
		}
		stores[i] = must(clientv3.New(*config))
		watched := keyPrefix
		if i == 0 {
			watched = ""
		}
		(&client{stores[i], fmt.Sprint("go-", i), *timeout}).start(watched)
	}

	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		urls := strings.Fields(lines.Text())
		if len(urls) == 0 {
			stopRequests()
			continue
		}
		for _, store := range stores {
			store.SetEndpoints(urls...)
			// gRPC waits for seconds before it dials a member again. A real operator is slower
			// than that, and never stops the last member to which a client is still connected.
			store.ActiveConnection().ResetConnectBackoff()
		}
	}
}
