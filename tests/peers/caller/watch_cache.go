package main

import (
	"context"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	cachedPrefix   = "/registry/unchanged/"
	progressPeriod = 100 * time.Millisecond // etcd may drop a request, so Kubernetes repeats it
)

// A watchCache follows a resource that doesn't change, on a connection of its own.
type watchCache struct {
	*clientv3.Client
	latest atomic.Pointer[progress]
}

type progress struct {
	revision int64
	replaced chan struct{} // closed at the watch's next response
}

func newWatchCache(config clientv3.Config) *watchCache {
	w := &watchCache{Client: must(clientv3.New(config))}
	watch := w.Watch(context.Background(), cachedPrefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	next := func() *progress {
		response := <-watch
		check(response.Err())
		return &progress{response.Header.Revision, make(chan struct{})}
	}
	w.latest.Store(next())
	go func() {
		for {
			close(w.latest.Swap(next()).replaced)
		}
	}()
	return w
}

// waitFor returns when the watch has reached the revision, and reports whether it had to ask.
//
// It asks at once. Kubernetes asks at most once in each period, which would hide the store's time.
func (w *watchCache) waitFor(revision int64) (asked bool) {
	for seen := w.latest.Load(); seen.revision < revision; seen = w.latest.Load() {
		asked = true
		check(w.RequestProgress(context.Background()))
		select {
		case <-seen.replaced:
		case <-time.After(progressPeriod):
		}
	}
	return asked
}
