// Habits with many clients.

package main

import (
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func onePassword(c *crowd) {
	c.watchWithPasswords(func(int) string { return "app" })
}

func ownPasswords(c *crowd) {
	user := func(i int) string { return fmt.Sprint("user", i) }
	// etcd rebuilds the permissions of all users after each change, so it gets them one by one.
	inParallel(c.size, 2, func(i int) { c.addUser(user(i), "app") })
	c.watchWithPasswords(user)
}

func (c *crowd) watchWithPasswords(user func(int) string) {
	c.watchThroughRestart(func(i int) *clientv3.Client {
		return c.connect(clientv3.Config{
			Endpoints: c.endpoints[:1],
			TLS:       c.guestTLS,
			Username:  user(i),
			Password:  passwordOf(user(i)),
		})
	})
}

func connections(c *crowd) {
	c.fill(100, 10_000)
	c.watchThroughRestart(func(int) *clientv3.Client {
		client := c.client(c.endpoints[0])
		c.ok("list", errorOf(client.Get(c.ctx, allKeys, clientv3.WithPrefix())))
		return client
	})
}

// watchThroughRestart lets each client watch a key, which changes after a restart.
func (c *crowd) watchThroughRestart(arrive func(int) *clientv3.Client) {
	c.measure()
	watches := make([]clientv3.WatchChan, c.size)
	inParallel(c.size, arriving, func(i int) { watches[i] = c.watch(c.ctx, arrive(i), key(0)) })
	defer c.longest("resume all", c.restart())
	c.put(key(0))
	atOnce(c.size, func(i int) { c.ok("resume", receive(watches[i], 1)) })
}
