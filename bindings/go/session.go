package kvnode

import (
	"context"
	"sync"
)

// A session numbers writes, so that the cluster executes a resent write only once.
type session struct {
	id     uint64
	window chan struct{} // holds one element for each sequence from lowest up to next

	mutex        sync.Mutex
	lowest, next uint64
	finished     []bool // of the sequences in the window, by their remainder
}

func newSession(id uint64, window uint32) *session {
	return &session{
		id: id, window: make(chan struct{}, window), lowest: 1, next: 1, finished: make([]bool, window),
	}
}

// begin returns the next sequence, once it fits in the deduplication window.
func (s *session) begin(ctx context.Context) (uint64, error) {
	select {
	case s.window <- struct{}{}:
	case <-ctx.Done():
		return 0, ctx.Err()
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.next++
	return s.next - 1, nil
}

// finish records that the sequence will not be sent again.
func (s *session) finish(sequence uint64) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	size := uint64(len(s.finished))
	s.finished[sequence%size] = true
	for s.finished[s.lowest%size] {
		s.finished[s.lowest%size] = false
		s.lowest++
		<-s.window
	}
}

// header returns the session's fields of a message. Both are 0 without a session.
func (s *session) header() (id, lowestOpen uint64) {
	if s == nil {
		return 0, 0
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.id, s.lowest
}
