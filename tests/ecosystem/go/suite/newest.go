// Cases that need functions which older clients lack.
package main

import (
	"fmt"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func init() {
	add("kv/stream", func(t *T) {
		for i := range 300 {
			must(t.Put(t, t.key(fmt.Sprintf("%03d", i)), strings.Repeat("x", 2000)))
		}
		whole := must(t.Get(t, t.prefix, clientv3.WithPrefix()))
		streamed := must(clientv3.GetStreamToGetResponse(
			must(t.GetStream(t, t.prefix, clientv3.WithPrefix()))))
		t.equal("count and more", []any{streamed.Count, streamed.More}, []any{whole.Count, whole.More})
		t.equal("keys", len(streamed.Kvs), 300)
		for i, kv := range streamed.Kvs {
			t.equal("key", kv.String(), whole.Kvs[i].String())
		}
	})
	add("mutex/try-lock", func(t *T) {
		session, other := t.session(), t.session()
		defer session.Close()
		defer other.Close()
		mutex := concurrency.NewMutex(session, t.key("lock"))
		t.ok(mutex.Lock(t))
		t.refused(concurrency.NewMutex(other, t.key("lock")).TryLock(t), concurrency.ErrLocked)
		t.ok(mutex.Unlock(t))
		t.ok(concurrency.NewMutex(other, t.key("lock")).TryLock(t))
		t.refused(mutex.Unlock(t), concurrency.ErrLockReleased)
	})
}
