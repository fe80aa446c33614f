package kvnode

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

const watchWindowBytes = 1 << 20

// Watch yields one response with Created set, and then every event once and in order, across
// lost connections. It starts and ends with the loop over it, and an error is its last item.
// After ErrCompacted or ErrStoreReplaced, read the keys again and start a new watch. A Mirror does that.
func (c *Client) Watch(ctx context.Context, r *pb.WatchCreateRequest) iter.Seq2[*pb.WatchResponse, error] {
	return func(yield func(*pb.WatchResponse, error) bool) {
		w, created := newWatch(r, nil), false
		handle := func(r *pb.WatchResponse) bool {
			isNews := len(r.Events) > 0 || !created
			created = true
			return !isNews || yield(r, nil)
		}
		err := c.retry(ctx, func(conn *connection) error {
			stream, err := w.open(conn)
			if err != nil {
				return err
			}
			defer conn.sendControl(opCancel, stream.id)
			return w.follow(ctx, conn, stream, handle)
		})
		if err != nil {
			yield(nil, err)
		}
	}
}

type watch struct {
	create  *pb.WatchCreateRequest // StartRevision is where to resume
	cluster uint64                 // the cluster's ID, once a member has responded
	seen    int64                  // the highest revision that the store is known to have had
}

// newWatch takes the header of the read that the watch continues, or nil.
func newWatch(r *pb.WatchCreateRequest, read *pb.ResponseHeader) *watch {
	w := &watch{create: proto.CloneOf(r), cluster: read.GetClusterId(), seen: read.GetRevision()}
	w.create.ProgressNotify, w.create.Fragment = true, false
	return w
}

// open starts a stream for the watch, which the caller must cancel.
func (w *watch) open(conn *connection) (*exchange, error) {
	create := &pb.WatchRequest_CreateRequest{CreateRequest: w.create}
	body, err := proto.Marshal(&pb.WatchRequest{RequestUnion: create})
	if err != nil {
		return nil, err
	}
	return conn.start(request{kind: kindWatch, window: watchWindowBytes, body: body}), nil
}

// requestProgress asks the member up to which revision it has sent the stream's events.
func requestProgress(conn *connection, stream *exchange) {
	progress := &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}
	body, _ := proto.Marshal(&pb.WatchRequest{RequestUnion: progress})
	conn.continueStream(stream, body)
}

// follow passes the responses of one stream to handle, including Created and progress. It returns
// nil once handle returns false.
func (w *watch) follow(
	ctx context.Context, conn *connection, stream *exchange, handle func(*pb.WatchResponse) bool,
) error {
	for {
		r, err := nextWatchResponse(ctx, conn, stream)
		if err == nil && r.Created && !r.Canceled {
			err = w.checkStore(ctx, conn, r.Header)
		}
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err != nil:
			return err
		case r.CompactRevision != 0:
			return fmt.Errorf("%w (the oldest is %d)", ErrCompacted, r.CompactRevision)
		case r.Canceled:
			return cancellation(r.CancelReason)
		case len(r.Events) > 0:
			w.create.StartRevision = r.Events[len(r.Events)-1].GetKv().GetModRevision() + 1
		case !r.Created || w.create.StartRevision == 0:
			w.create.StartRevision = max(w.create.StartRevision, r.Header.GetRevision()+1)
		}
		w.seen = max(w.seen, r.Header.GetRevision())
		if !handle(r) {
			return nil
		}
	}
}

// cancelReasons maps the end of a CancelReason to its code.
var cancelReasons = map[string]Code{
	"required revision has been compacted": ErrCompacted,
	"too many requests":                    ErrTooManyRequests,
	"corrupt cluster":                      ErrCorrupt,
	"revision of auth store is old":        ErrAuthOldRevision,
	"permission denied":                    ErrPermissionDenied,
	"user name is empty":                   ErrUserEmpty,
	"invalid auth token":                   ErrInvalidAuthToken,
}

func cancellation(reason string) error {
	for end, code := range cancelReasons {
		if strings.HasSuffix(reason, end) {
			return code
		}
	}
	return fmt.Errorf("kvnode: the member cancelled the watch: %s", reason)
}

// checkStore returns ErrStoreReplaced if the member has another history than the watch has seen.
func (w *watch) checkStore(ctx context.Context, conn *connection, header *pb.ResponseHeader) error {
	if w.cluster != 0 && w.cluster != header.GetClusterId() {
		return fmt.Errorf("%w (its cluster ID has changed)", ErrStoreReplaced)
	}
	w.cluster = header.GetClusterId()
	if header.GetRevision() >= w.seen {
		return nil
	}
	// The member may just lag. A linearizable read returns the store's revision.
	key := cmp.Or(string(w.create.Key), "\x00") // Only a watch may start at the empty key.
	body, _ := proto.Marshal(&pb.RangeRequest{Key: []byte(key), CountOnly: true})
	r, err := conn.call(ctx, request{kind: kindRange, body: body, patience: 1})
	var now pb.RangeResponse
	if err == nil {
		err = proto.Unmarshal(r.body, &now)
	}
	if err == nil && now.Header.GetRevision() < w.seen {
		return fmt.Errorf("%w (its revision has gone back)", ErrStoreReplaced)
	}
	return err
}

// nextWatchResponse joins the parts of the stream's next message.
func nextWatchResponse(ctx context.Context, conn *connection, stream *exchange) (*pb.WatchResponse, error) {
	var body []byte
	for {
		part, err := conn.next(ctx, stream)
		if err != nil {
			return nil, err
		}
		if part.state&stateMore == 0 {
			return nil, connectionLost(errors.New("the stream has ended"))
		}
		body = append(body, part.body...)
		if part.state&stateContinues == 0 {
			conn.sendControl(opTaken, stream.id, uint32(len(body)))
			r := new(pb.WatchResponse)
			return r, proto.Unmarshal(body, r)
		}
	}
}
