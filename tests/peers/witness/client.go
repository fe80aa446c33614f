// One client, and the comparison of what it was told with what the store holds.

package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	// Each writer waits for its response. At 250 writes a second, a client keeps its rate as long as
	// a write takes less than 128 ms. A busy etcd on two slow cores can take 30 ms.
	writerCount    = 32
	attemptTimeout = 10 * time.Second
)

var value = strings.Repeat("v", 256)

// write names one put. Each attempt has a new key, so the store shows which ones were executed.
type write struct {
	key      string
	revision int64
}

type client struct {
	store   *clientv3.Client
	session *concurrency.Session
	prefix  string
	writers sync.WaitGroup

	mutex        sync.Mutex // guards the rest
	acknowledged []write
	refused      map[string]bool
	sentAt       time.Time // of the write that was acknowledged last
	answeredAt   time.Time
	gap          time.Duration
	events       map[write]int
	watched      int64 // the revision of the last event
	reopened     int
	watchEnded   bool
}

func newClient(config clientv3.Config, ttl int) *client {
	store := must(clientv3.New(config))
	session := must(concurrency.NewSession(store, concurrency.WithTTL(ttl)))
	c := &client{
		store:   store,
		session: session,
		prefix:  fmt.Sprintf("witness/%x/", session.Lease()),
		refused: map[string]bool{},
		events:  map[write]int{},
	}
	first := must(store.Put(store.Ctx(), c.sessionKey(), "", clientv3.WithLease(session.Lease())))
	c.answeredAt = time.Now()
	c.watched = first.Header.Revision - 1
	go c.watch()
	return c
}

func (c *client) sessionKey() string {
	return c.prefix + "session"
}

// watch leaves the resuming to etcd's client. That gives up if a member does not know its token,
// so only then the watch is opened again, as the guide advises.
func (c *client) watch() {
	for !c.watchEnded {
		err := c.watchOnce()
		log.Print("a watch has ended: ", err)
		c.mutex.Lock()
		if strings.Contains(fmt.Sprint(err), rpctypes.ErrInvalidAuthToken.Error()) {
			c.reopened++
		} else {
			c.watchEnded = true
		}
		c.mutex.Unlock()
	}
}

func (c *client) watchOnce() (err error) {
	watcher := clientv3.NewWatcher(c.store) // a new stream logs in again
	defer watcher.Close()
	options := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithRev(c.watched + 1)}
	for response := range watcher.Watch(c.store.Ctx(), c.prefix, options...) {
		err = response.Err()
		c.mutex.Lock()
		for _, event := range response.Events {
			c.watched = event.Kv.ModRevision
			c.events[write{string(event.Kv.Key), c.watched}]++
		}
		c.mutex.Unlock()
	}
	return err
}

// startWriters begins an attempt every `interval`, until `writing` ends.
func (c *client) startWriters(writing context.Context, interval time.Duration) {
	begun := time.Now()
	for first := range writerCount {
		c.writers.Go(func() {
			for number := first; writing.Err() == nil; number += writerCount {
				// A writer makes up for a slow write, but not for an outage.
				wait := time.Until(begun.Add(time.Duration(number) * interval))
				if wait > -time.Second {
					time.Sleep(wait)
					c.put(fmt.Sprint(c.prefix, number))
				}
			}
		})
	}
}

func (c *client) put(key string) {
	ctx, cancel := context.WithTimeout(c.store.Ctx(), attemptTimeout)
	defer cancel()
	sentAt := time.Now()
	response, err := c.store.Put(ctx, key, value)
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if err == nil {
		c.acknowledged = append(c.acknowledged, write{key, response.Header.Revision})
		c.gap = max(c.gap, time.Since(c.answeredAt))
		c.sentAt, c.answeredAt = sentAt, time.Now()
	} else if errors.Is(err, rpctypes.ErrCorrupt) {
		c.refused[key] = true
	}
}

func (c *client) hasWrittenSince(moment time.Time) bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return c.sentAt.After(moment)
}

func (c *client) acknowledgedCount() int {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return len(c.acknowledged)
}

func (c *client) expectsEventsUpTo(revision int64) bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return !c.watchEnded && c.watched < revision
}

// finish waits for the writers and the watch, and adds this client's results to the report.
func (c *client) finish(found *report) {
	c.writers.Wait()
	ctx, cancel := context.WithTimeout(c.store.Ctx(), patience)
	defer cancel()
	last := must(c.store.Put(ctx, c.prefix+"last", "")).Header.Revision
	waitUntil("the last event", func() bool { return !c.expectsEventsUpTo(last) })
	held := must(c.store.Get(ctx, c.prefix, clientv3.WithPrefix(), clientv3.WithRev(last)))

	c.mutex.Lock()
	defer c.mutex.Unlock()
	count := func(fault string, happened bool) {
		if happened {
			found.Faults[fault]++
		}
	}
	revisions := map[string]int64{}
	for _, kv := range held.Kvs {
		key := string(kv.Key)
		revisions[key] = kv.ModRevision
		count("events missed", c.events[write{key, kv.ModRevision}] == 0)
		count("refused writes executed", c.refused[key])
	}
	for _, acked := range c.acknowledged {
		count("writes lost", revisions[acked.key] != acked.revision)
	}
	for _, times := range c.events {
		count("events repeated", times > 1)
	}
	count("sessions lost", c.session.Ctx().Err() != nil || revisions[c.sessionKey()] == 0)
	found.Acknowledged += len(c.acknowledged)
	found.Refused += len(c.refused)
	found.Reopened += c.reopened
	logins := "certificates"
	if c.store.Username != "" {
		logins = "passwords"
	}
	found.GapSeconds[logins] = max(found.GapSeconds[logins], c.gap.Seconds())
}
