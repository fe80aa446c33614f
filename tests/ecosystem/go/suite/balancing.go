// Cases that rely on every member applying a write at once, as etcd's members do.
//
// Such a request can lose the race on etcd too. So each case repeats until it has had a long
// series of successes, which a member that applies late never allows.
package main

import (
	"errors"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const seriesLength = 30

// inSeries repeats an attempt until it has succeeded seriesLength times in a row.
func (t *T) inSeries(what string, succeeds func() bool) {
	t.until(what, func() bool {
		for range seriesLength {
			if !succeeds() {
				return false
			}
		}
		return true
	})
}

func init() {
	add("balancing/serializable-read", func(t *T) {
		t.inSeries("the next member has each put after 2 ms", func() bool {
			put := must(t.Put(t, t.key("a"), ""))
			time.Sleep(2 * time.Millisecond)
			got := must(t.Get(t, t.key("a"), clientv3.WithSerializable()))
			return got.Header.Revision >= put.Header.Revision
		})
	})
	add("balancing/stm", func(t *T) {
		t.inSeries("no future revision", func() bool {
			_, err := concurrency.NewSTM(t.Client, func(stm concurrency.STM) error {
				// With four requests, each transaction begins at another of three members.
				stm.Put(t.key("d"), stm.Get(t.key("a"))+stm.Get(t.key("b"))+stm.Get(t.key("c")))
				return nil
			}, concurrency.WithAbortContext(t))
			if !errors.Is(err, rpctypes.ErrFutureRev) {
				t.ok(err)
			}
			return err == nil
		})
	})
}
