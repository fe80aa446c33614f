// Habits with many watches, or many events.

package main

import (
	"context"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// watch returns a watch that the server has confirmed.
func (c *crowd) watch(
	ctx context.Context, client clientv3.Watcher, key string, options ...clientv3.OpOption,
) clientv3.WatchChan {
	watch := client.Watch(ctx, key, append(options, clientv3.WithCreatedNotify())...)
	c.must("watch", receive(watch, 0))
	return watch
}

// receive waits for at least one response, and for this many events.
func receive(watch clientv3.WatchChan, events int) error {
	for response := range watch {
		if events -= len(response.Events); events <= 0 || response.Err() != nil {
			return response.Err()
		}
	}
	return errHang
}

func oldWatches(c *crowd) {
	for range 10 {
		c.fill(c.size/10, 8)
	}
	c.measure()
	c.restart()
	old, recent := c.client(c.endpoints[0]), c.client(c.endpoints[0])
	c.put(prefix + "old")
	spread(30, 3*time.Second, func(i int) {
		watch := c.watch(c.ctx, old, prefix+"old", clientv3.WithRev(2))
		if i%5 == 4 {
			from, start := clientv3.WithRev(c.put(key(i))), time.Now()
			c.ok("recent watch", receive(recent.Watch(c.ctx, key(i), from), 1))
			c.longest("recent watch", start)
		}
		c.ok("old watch", receive(watch, 1))
	})
}
