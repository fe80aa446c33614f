// Command etcdctl is etcd's own CLI. Tests use it as a third-party client.
package main

import "go.etcd.io/etcd/etcdctl/v3/ctlv3"

func main() {
	ctlv3.MustStart()
}
