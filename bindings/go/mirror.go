package kvnode

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

const (
	mirrorPageKeys = 1000
	relistPause    = 100 * time.Millisecond
	refusalPause   = 5 * time.Second // A refusal is retried too, because permissions may be restored.

	// A member that lags reports an older revision, or none. So a waiting caller keeps asking.
	firstProgressPause = 10 * time.Millisecond
	lastProgressPause  = time.Second
)

// A Mirror is a copy in memory of the keys with a prefix, which a watch keeps up to date. It shows
// only whole revisions. After a compaction or a restore, it lists the keys again.
//
// Keys include the prefix. Reading sends no request, and is safe for concurrent use.
type Mirror struct {
	client  *Client
	keys    *pb.RangeRequest
	alive   context.Context
	end     context.CancelCauseFunc
	stopped chan struct{}

	mutex    sync.RWMutex
	values   map[string]string
	revision int64
	stream   *mirrorStream // nil while no member serves the watch
	refusal  error
	readers  map[*unreadChanges]struct{}
	updated  chan struct{} // closed and replaced by each update
}

// A mirrorStream is the watch on one connection.
type mirrorStream struct {
	conn      *connection
	exchange  *exchange
	createdAt int64 // the member's revision when it created the watch
}

// Mirror lists the keys with the prefix, and returns once it follows their changes. ctx limits only
// that. An empty prefix selects all keys. Close the mirror after use.
func (c *Client) Mirror(ctx context.Context, prefix string) (*Mirror, error) {
	m := &Mirror{
		client: c, keys: Prefix(prefix), stopped: make(chan struct{}), values: map[string]string{},
		readers: map[*unreadChanges]struct{}{}, updated: make(chan struct{}),
	}
	listed, err := m.list(ctx)
	if err != nil {
		return nil, err
	}
	m.alive, m.end = context.WithCancelCause(c.alive)
	go m.run(listed)
	err = m.waitUntil(ctx, func() bool { return m.isCurrent() || m.refusal != nil })
	if err = errors.Join(err, m.Err()); err != nil {
		m.Close()
		return nil, err
	}
	return m, nil
}

// Close stops the updates. The mirror keeps its contents, and is stale.
func (m *Mirror) Close() {
	m.end(ErrClosed)
	<-m.stopped
}

// Get returns a key's value, and whether the key exists. To read several keys as of one revision,
// use Snapshot.
func (m *Mirror) Get(key string) (value string, found bool) {
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	value, found = m.values[key]
	return value, found
}

// Snapshot returns a copy of all keys and values, and the revision that it shows.
func (m *Mirror) Snapshot() (values map[string]string, revision int64) {
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	return maps.Clone(m.values), m.revision
}

// Stale reports whether the mirror may be missing changes, because no member serves it or it is
// still catching up. It takes about 3 s to notice a member that has frozen.
func (m *Mirror) Stale() bool {
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	return !m.isCurrent()
}

// Err returns the refusal that keeps the mirror stale, such as ErrPermissionDenied, or nil.
// The mirror tries again every 5 s.
func (m *Mirror) Err() error {
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	return m.refusal
}

// WaitForRevision returns once the mirror has all changes up to a revision, such as that of the
// caller's own write. It returns the error of ctx, or ErrClosed. While the mirror is stale it always
// waits, because a restored store uses its revisions again.
func (m *Mirror) WaitForRevision(ctx context.Context, revision int64) error {
	if revision < 0 {
		return fmt.Errorf("kvnode: the revision %d is negative", revision)
	}
	isReached := func() bool { return m.revision >= revision && (m.isCurrent() || m.alive.Err() != nil) }
	for pause := firstProgressPause; ; pause = min(2*pause, lastProgressPause) {
		round, cancel := context.WithTimeout(ctx, pause)
		err := m.waitUntil(round, isReached)
		cancel()
		if !errors.Is(err, context.DeadlineExceeded) || ctx.Err() != nil {
			return err
		}
		m.requestProgress() // The revision may have changed only other keys.
	}
}

// isCurrent needs the mutex.
func (m *Mirror) isCurrent() bool {
	return m.stream != nil && m.revision >= m.stream.createdAt && m.alive.Err() == nil
}

// waitUntil tests the condition after each update, with the mutex held for reading.
func (m *Mirror) waitUntil(ctx context.Context, condition func() bool) error {
	for {
		m.mutex.RLock()
		isMet, updated := condition(), m.updated
		m.mutex.RUnlock()
		if isMet {
			return nil
		}
		select {
		case <-updated:
		case <-ctx.Done():
			return ctx.Err()
		case <-m.alive.Done():
			return ErrClosed
		}
	}
}

// update makes a change that readers see as one step.
func (m *Mirror) update(change func()) {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	change()
	close(m.updated)
	m.updated = make(chan struct{})
}

// The mutex keeps the request from following the stream's CANCEL, which would open a new stream.
func (m *Mirror) requestProgress() {
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	if m.stream != nil {
		requestProgress(m.stream.conn, m.stream.exchange)
	}
}

// run follows the store until the mirror is closed.
func (m *Mirror) run(listed *pb.ResponseHeader) {
	defer close(m.stopped)
	for err := m.watch(listed); m.alive.Err() == nil; {
		pause := relistPause
		if !historyIsGone(err) {
			pause = refusalPause
			m.update(func() { m.refusal = err })
		}
		select {
		case <-time.After(pause):
		case <-m.alive.Done():
			return
		}
		if listed, err = m.list(m.alive); err == nil {
			err = m.watch(listed)
		}
	}
}

// historyIsGone reports whether the error is one that a new list repairs.
func historyIsGone(err error) bool {
	return errors.Is(err, ErrCompacted) || errors.Is(err, ErrFutureRev) || errors.Is(err, ErrStoreReplaced)
}

// list replaces the contents, and returns the header with their revision.
func (m *Mirror) list(ctx context.Context) (*pb.ResponseHeader, error) {
	stored, header, err := m.readPages(ctx)
	for historyIsGone(err) {
		stored, header, err = m.readPages(ctx)
	}
	if err != nil {
		return nil, err
	}
	m.update(func() {
		for key := range m.values {
			if _, found := stored[key]; !found {
				m.apply(Change{Key: key, Deleted: true})
			}
		}
		for key, value := range stored {
			if known, found := m.values[key]; !found || known != value {
				m.apply(Change{Key: key, Value: value})
			}
		}
		m.revision = header.Revision
	})
	return header, nil
}

// readPages reads all keys at the revision of the first page, and returns that page's header.
func (m *Mirror) readPages(ctx context.Context) (map[string]string, *pb.ResponseHeader, error) {
	request := &pb.RangeRequest{Key: m.keys.Key, RangeEnd: m.keys.RangeEnd, Limit: mirrorPageKeys}
	stored := map[string]string{}
	var first *pb.ResponseHeader
	for {
		page, err := m.client.Range(ctx, request)
		if errors.Is(err, ErrRequestTooLarge) && request.Limit > 1 { // The values fill a response.
			request.Limit /= 2
			continue
		}
		if err != nil {
			return nil, nil, err
		}
		if first == nil {
			first = page.Header
		} else if page.Header.ClusterId != first.ClusterId {
			return nil, nil, ErrStoreReplaced
		}
		for _, kv := range page.Kvs {
			stored[string(kv.Key)] = string(kv.Value)
		}
		if !page.More {
			return stored, first, nil
		}
		request.Key = append(page.Kvs[len(page.Kvs)-1].Key, 0)
		request.Revision = first.Revision
	}
}

// watch applies the changes after a list. It returns the error that no other connection repairs.
func (m *Mirror) watch(listed *pb.ResponseHeader) error {
	create := &pb.WatchCreateRequest{Key: m.keys.Key, RangeEnd: m.keys.RangeEnd, StartRevision: listed.Revision + 1}
	w := newWatch(create, listed)
	return m.client.retry(m.alive, func(conn *connection) error {
		stream, err := w.open(conn)
		if err != nil {
			return err
		}
		defer conn.sendControl(opCancel, stream.id)
		defer m.update(func() { m.stream = nil })
		return w.follow(m.alive, conn, stream, func(r *pb.WatchResponse) bool {
			m.update(func() {
				for _, event := range r.Events {
					m.apply(Change{string(event.Kv.Key), string(event.Kv.Value), event.Type == mvccpb.Event_DELETE})
				}
				m.revision = w.create.StartRevision - 1
				if r.Created {
					m.stream, m.refusal = &mirrorStream{conn, stream, r.Header.GetRevision()}, nil
				}
			})
			if r.Created && m.Stale() { // The response tells when it has caught up.
				m.requestProgress()
			}
			return true
		})
	})
}

// apply needs the mutex.
func (m *Mirror) apply(change Change) {
	_, existed := m.values[change.Key]
	if change.Deleted {
		delete(m.values, change.Key)
	} else {
		m.values[change.Key] = change.Value
	}
	for reader := range m.readers {
		reader.add(change, existed)
	}
}
