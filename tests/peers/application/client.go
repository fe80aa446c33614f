// The activities of one client. Each runs in its own goroutine, and goes on after a failure.

package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	keyPrefix    = "r/"
	keyCount     = 8
	valueBytes   = 40 // of an event; the rest is not printed
	requestPause = 50 * time.Millisecond
	lockPause    = 200 * time.Millisecond
	holdTime     = 10 * time.Millisecond
	shortestTTL  = 2
	longestTTL   = 5
	lockTTL      = 30 // long, so that a lost lease doesn't count as failed requests too
	lockTimeout  = 2 * lockTTL * time.Second
)

// requests is locked for reading during each step of an activity that sends requests.
var requests sync.RWMutex

// stopRequests waits for the current steps, and lets no other begin.
func stopRequests() {
	requests.Lock()
	emit(record{"kind": "stopped"})
}

func emit(line record) {
	outputMutex.Lock()
	defer outputMutex.Unlock()
	must(0, output.Encode(line))
}

type client struct {
	store   *clientv3.Client
	name    string
	timeout time.Duration
}

func (c *client) start(watchedPrefix string) {
	go repeat(requestPause, c.put)
	go repeat(requestPause, c.get)
	session := must(concurrency.NewSession(c.store, concurrency.WithTTL(lockTTL)))
	go repeat(lockPause, func() { c.holdLock(session) })
	for ttl := int64(shortestTTL); ttl <= longestTTL; ttl++ {
		go c.keepSessions(ttl)
	}
	go c.watch(watchedPrefix)
}

func repeat(pause time.Duration, step func()) {
	for {
		time.Sleep(pause/2 + rand.N(pause))
		requests.RLock()
		step()
		requests.RUnlock()
	}
}

func (c *client) emit(kind string, line record) {
	line["kind"], line["client"] = kind, c.name
	emit(line)
}

// request sends one request, and returns whether it succeeded. `send` may add to its record.
func (c *client) request(op string, send func(context.Context, record) error) bool {
	timeout := c.timeout
	if op == "lock" {
		timeout = lockTimeout
	}
	ctx, cancel := context.WithTimeout(c.store.Ctx(), timeout)
	defer cancel()
	line := record{"op": op, "call": now()}
	err := send(ctx, line)
	line["return"] = now()
	if err != nil {
		line["error"] = err.Error()
	}
	c.emit("request", line)
	return err == nil
}

func randomKey() string {
	return fmt.Sprint(keyPrefix, rand.N(keyCount))
}

func (c *client) put() {
	key, value := randomKey(), fmt.Sprint(c.name, ".", now())
	c.request("put", func(ctx context.Context, line record) error {
		line["key"], line["value"] = key, value
		response, err := c.store.Put(ctx, key, value)
		if err == nil {
			line["revision"] = response.Header.Revision
		}
		return err
	})
}

func (c *client) get() {
	key := randomKey()
	c.request("get", func(ctx context.Context, line record) error {
		response, err := c.store.Get(ctx, key)
		if err != nil {
			return err
		}
		line["key"], line["revision"], line["shown"] = key, response.Header.Revision, true
		for _, kv := range response.Kvs {
			line["found"] = record{
				"value":    string(kv.Value),
				"version":  kv.Version,
				"created":  kv.CreateRevision,
				"modified": kv.ModRevision,
			}
		}
		return nil
	})
}

// holdLock takes the lock once. After a failure, the next attempt finds the session's key again.
func (c *client) holdLock(session *concurrency.Session) {
	mutex := concurrency.NewMutex(session, "lock")
	if c.request("lock", func(ctx context.Context, _ record) error { return mutex.Lock(ctx) }) {
		acquired := now()
		time.Sleep(holdTime)
		c.emit("hold", record{"call": acquired, "return": now()})
	}
	// A key that stayed would block the other clients, and so the end of the run.
	unlock := func(ctx context.Context, _ record) error {
		_, err := c.store.Delete(ctx, fmt.Sprintf("lock/%x", session.Lease()))
		return err
	}
	for !c.request("unlock", unlock) {
		time.Sleep(requestPause)
	}
}

// keepSessions keeps a lease alive as concurrency.Session does, and replaces it when it is lost.
func (c *client) keepSessions(ttl int64) {
	for ; ; time.Sleep(requestPause) {
		var lease *clientv3.LeaseGrantResponse
		grant := func(ctx context.Context, _ record) (err error) {
			lease, err = c.store.Grant(ctx, ttl)
			return err
		}
		if !c.request("grant", grant) {
			continue
		}
		for range must(c.store.KeepAlive(c.store.Ctx(), lease.ID)) {
			if ttl == shortestTTL {
				c.emit("renewal", record{"call": now()})
			}
		}
		c.emit("lost lease", record{"error": fmt.Sprintf("a session of %d s", ttl)})
	}
}

// watch leaves the resuming to etcd's client. If that gives up, it opens another watch.
func (c *client) watch(prefix string) {
	for next := int64(1); ; time.Sleep(requestPause) {
		var err error
		watcher := clientv3.NewWatcher(c.store) // a new stream logs in again
		options := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithRev(next)}
		for response := range watcher.Watch(c.store.Ctx(), prefix, options...) {
			err = response.Err()
			for _, event := range response.Events {
				kv := event.Kv
				next = kv.ModRevision + 1
				c.emit("event", record{
					"revision": kv.ModRevision,
					"key":      string(kv.Key),
					"value":    string(kv.Value[:min(len(kv.Value), valueBytes)]),
					"version":  kv.Version,
					"created":  kv.CreateRevision,
				})
			}
		}
		watcher.Close()
		c.emit("ended watch", record{"error": fmt.Sprint(err)})
	}
}
