// Habits with many requests, or large ones.

package main

import (
	"math/rand"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// onOneConnection runs a burst after a restart. Puts and a session share its connection.
func (c *crowd) onOneConnection(burst func(*clientv3.Client)) {
	c.measure()
	c.restart()
	client := c.client(c.endpoints[0])
	session, err := concurrency.NewSession(client, concurrency.WithTTL(10))
	c.must("session", err)
	stop := repeat(20*time.Millisecond, func() {
		c.ok("put beside", errorOf(client.Put(c.ctx, prefix+"beside", "")))
	})
	start := time.Now()
	burst(client)
	c.longest("burst", start)
	stop()
	c.ok("session", expect(session.Ctx().Err() == nil, "its lease was lost"))
}

func gets(c *crowd) {
	c.fill(1, 100)
	c.onOneConnection(func(client *clientv3.Client) {
		atOnce(c.size, func(int) { c.ok("get", errorOf(client.Get(c.ctx, key(0)))) })
	})
}

func stm(c *crowd) {
	const keys = 1000
	c.fill(keys, 8)
	c.measure()
	c.restart()
	client := c.client(c.endpoints...)
	for range c.size {
		first, second := key(rand.Intn(keys)), key(rand.Intn(keys))
		c.ok("stm", errorOf(concurrency.NewSTM(client, func(s concurrency.STM) error {
			s.Get(first)
			s.Put(first, s.Get(second))
			return nil
		})))
	}
	others := []*clientv3.Client{c.client(c.endpoints[1]), c.client(c.endpoints[2])}
	for i := range 60 {
		time.Sleep(15 * time.Millisecond)
		revision := c.put(key(0))
		time.Sleep(2 * time.Millisecond)
		response, err := others[i%2].Get(c.ctx, key(0), clientv3.WithSerializable())
		c.must("get", err)
		c.ok("read after 2 ms", expect(response.Header.Revision >= revision, "misses the put"))
	}
}
