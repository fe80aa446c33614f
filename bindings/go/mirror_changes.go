package kvnode

import (
	"context"
	"iter"
	"maps"
	"slices"
)

// A Change is the new state of a key in a Mirror.
type Change struct {
	Key, Value string
	Deleted    bool
}

// Changes first yields all of the mirror's keys, and then the keys that have changed since the
// previous step. Each step is sorted by key, and ends at a whole revision. A slow reader gets only
// the newest state of each key. The loop ends with ctx, the mirror or the client.
func (m *Mirror) Changes(ctx context.Context) iter.Seq[[]Change] {
	return func(yield func([]Change) bool) {
		reader := &unreadChanges{known: map[string]bool{}}
		m.update(func() {
			for key := range m.values {
				reader.known[key] = false
			}
			m.readers[reader] = struct{}{}
		})
		defer m.update(func() { delete(m.readers, reader) })
		for isFirst := true; ctx.Err() == nil; isFirst = false {
			var changes []Change
			err := m.waitUntil(ctx, func() bool {
				changes = reader.take(m.values)
				return isFirst || len(changes) > 0
			})
			if err != nil || !yield(changes) {
				return
			}
		}
	}
}

// unreadChanges has the keys that one reader must be told of. The mirror's mutex guards it: only
// that reader takes them, so holding the mutex for reading is enough for it.
type unreadChanges struct {
	known map[string]bool // whether the key existed at the reader's last step
}

// add forgets a key that came and went, so a reader that has stopped holds a bounded number of keys.
func (u *unreadChanges) add(change Change, existed bool) {
	known, isUnread := u.known[change.Key]
	if !isUnread {
		known = existed
	}
	if change.Deleted && !known {
		delete(u.known, change.Key)
	} else {
		u.known[change.Key] = known
	}
}

func (u *unreadChanges) take(values map[string]string) (changes []Change) {
	for _, key := range slices.Sorted(maps.Keys(u.known)) {
		value, found := values[key]
		changes = append(changes, Change{Key: key, Value: value, Deleted: !found})
	}
	u.known = map[string]bool{}
	return changes
}
