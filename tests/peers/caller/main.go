// Command caller sends puts, linearizable reads and lists with etcd's Go client, over mutual TLS.
//
// It has a connection to each member, and on each a watch of the prefix. Every request goes to the
// next member, as with the client's own balancer. A put or a read names a random key that the prefix
// has. A list reads the whole prefix, and counts as one request.
//
// Each line of input is a load in JSON. The answer is a line with the figures of each kind of
// request. A failed request, a list that misses a key, or a watch that misses an event, ends the
// program with status 1.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const patience = time.Minute

// A load has either a number of requests in flight, or a rate per second.
type load struct {
	Seconds  float64  `json:"seconds"`
	Kinds    []string `json:"kinds"`
	InFlight int      `json:"in_flight"`
	Rate     float64  `json:"rate"`
	PageKeys int64    `json:"page_keys"` // of a list; with 0, it uses RangeStream
}

type figures struct {
	Count int     `json:"count"`
	Rate  float64 `json:"rate"`
	P50   float64 `json:"p50_ms"`
	P99   float64 `json:"p99_ms"`
}

type member struct {
	*clientv3.Client
	events atomic.Int64
}

type caller struct {
	members        []*member
	prefix         string
	keys           []string
	value          string
	requests, puts atomic.Int64
	mutex          sync.Mutex
	latenciesMs    map[string][]float64
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func duration(seconds float64) time.Duration {
	return time.Duration(seconds * float64(time.Second))
}

// prepare reads the keys and one value, and starts the watches.
func (c *caller) prepare() {
	defer time.AfterFunc(patience, func() { log.Fatal("the keys did not arrive") }).Stop()
	ctx, first := context.Background(), c.members[0]
	list := must(first.Get(ctx, c.prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly()))
	for _, record := range list.Kvs {
		c.keys = append(c.keys, string(record.Key))
	}
	c.value = string(must(first.Get(ctx, c.keys[0])).Kvs[0].Value)
	for _, m := range c.members {
		watch := m.Watch(ctx, c.prefix, clientv3.WithPrefix(), clientv3.WithRev(list.Header.Revision+1))
		go func() {
			for response := range watch {
				check(response.Err())
				m.events.Add(int64(len(response.Events)))
			}
		}()
	}
}

// list reads all keys of the prefix at one revision, and returns their number.
func (c *caller) list(m *member, pageKeys int64) (count int) {
	ctx, start := context.Background(), c.prefix
	toEnd := clientv3.WithRange(clientv3.GetPrefixRangeEnd(c.prefix))
	if pageKeys == 0 {
		for part := range must(m.GetStream(ctx, start, toEnd)) {
			check(part.Err())
			count += len(part.Kvs)
		}
		return count
	}
	for revision := int64(0); ; {
		page := must(m.Get(ctx, start, toEnd, clientv3.WithLimit(pageKeys), clientv3.WithRev(revision)))
		count += len(page.Kvs)
		if !page.More {
			return count
		}
		start = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
		if revision == 0 {
			revision = page.Header.Revision
		}
	}
}

// call sends a request of one of the load's kinds, and waits for its response.
func (c *caller) call(l load) {
	m := c.members[int(c.requests.Add(1))%len(c.members)]
	kind, key := l.Kinds[rand.N(len(l.Kinds))], c.keys[rand.N(len(c.keys))]
	start := time.Now()
	switch kind {
	case "put":
		must(m.Put(context.Background(), key, c.value))
		c.puts.Add(1)
	case "read":
		if must(m.Get(context.Background(), key)).Count != 1 {
			log.Fatal("a read did not find ", key)
		}
	case "list":
		if count := c.list(m, l.PageKeys); count != len(c.keys) {
			log.Fatalf("a list returned %d of %d keys", count, len(c.keys))
		}
	default:
		log.Fatal("unknown kind of request: ", kind)
	}
	c.record(kind, start)
}

func (c *caller) record(kind string, start time.Time) {
	took := time.Since(start)
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.latenciesMs[kind] = append(c.latenciesMs[kind], took.Seconds()*1000)
}

// send returns when all responses and events have arrived. So late events lower the rate.
func (c *caller) send(l load) {
	end := time.Now().Add(duration(l.Seconds))
	giveUp := func() { log.Fatal("a response or an event did not arrive") }
	defer time.AfterFunc(time.Until(end)+patience, giveUp).Stop()
	var calls sync.WaitGroup
	for range l.InFlight {
		calls.Go(func() {
			for time.Now().Before(end) {
				c.call(l)
			}
		})
	}
	// At a rate, requests start at random times, and never wait for each other.
	for due := time.Now(); l.Rate > 0 && due.Before(end); {
		time.Sleep(time.Until(due))
		calls.Go(func() { c.call(l) })
		due = due.Add(duration(rand.ExpFloat64() / l.Rate))
	}
	calls.Wait()
	for _, m := range c.members {
		for m.events.Load() < c.puts.Load() {
			time.Sleep(time.Millisecond)
		}
	}
}

func (c *caller) measure(l load) map[string]figures {
	c.latenciesMs = map[string][]float64{}
	start := time.Now()
	c.send(l)
	seconds := time.Since(start).Seconds()
	report := map[string]figures{}
	for kind, ms := range c.latenciesMs {
		slices.Sort(ms)
		count := len(ms)
		report[kind] = figures{count, float64(count) / seconds, ms[count/2], ms[count*99/100]}
	}
	return report
}

func main() {
	var files transport.TLSInfo
	endpoints := flag.String("endpoints", "", "the members' client URLs")
	prefix := flag.String("prefix", "", "the prefix of the keys, which must exist")
	flag.StringVar(&files.TrustedCAFile, "cacert", "", "the authority's certificate")
	flag.StringVar(&files.CertFile, "cert", "", "the client's certificate")
	flag.StringVar(&files.KeyFile, "key", "", "the client's key")
	flag.Parse()

	c := caller{prefix: *prefix}
	for url := range strings.SplitSeq(*endpoints, ",") {
		config := clientv3.Config{Endpoints: []string{url}, TLS: must(files.ClientConfig())}
		c.members = append(c.members, &member{Client: must(clientv3.New(config))})
	}
	c.prepare()
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var l load
		err := input.Decode(&l)
		if err == io.EOF {
			return
		}
		check(err)
		check(output.Encode(c.measure(l)))
	}
}
