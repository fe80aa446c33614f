package kvnode

// A sendQueue holds the requests that have not been sent. Keep-alives go first, because a lease
// would expire behind a long queue.
type sendQueue struct {
	keepAlives, others []*exchange
}

func (q *sendQueue) push(e *exchange) {
	if e.kind == kindLeaseKeepAlive {
		q.keepAlives = append(q.keepAlives, e)
	} else {
		q.others = append(q.others, e)
	}
}

// first returns nil if the queue is empty.
func (q *sendQueue) first() *exchange {
	switch {
	case len(q.keepAlives) > 0:
		return q.keepAlives[0]
	case len(q.others) > 0:
		return q.others[0]
	}
	return nil
}

// pop removes what first returns.
func (q *sendQueue) pop() {
	if len(q.keepAlives) > 0 {
		q.keepAlives = q.keepAlives[1:]
	} else {
		q.others = q.others[1:]
	}
}
