// Habits with many leases, renewals or locks.

package main

import (
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func (c *crowd) grant(client *clientv3.Client) clientv3.LeaseID {
	lease, err := client.Grant(c.ctx, 600)
	c.must("grant lease", err)
	return lease.ID
}

func keepAliveOnce(c *crowd) {
	const seconds = 8
	lease := c.grant(c.root)
	c.onOneConnection(func(client *clientv3.Client) {
		spread(c.size*seconds, seconds*time.Second, func(int) {
			c.ok("keep alive", errorOf(client.KeepAliveOnce(c.ctx, lease)))
		})
	})
}
