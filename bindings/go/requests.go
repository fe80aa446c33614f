package kvnode

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvnode/kvnodepb"
)

// Put sets a key.
func (c *Client) Put(ctx context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	return do(ctx, c, kindPut, r, new(pb.PutResponse))
}

// Range reads a key or a range of keys. A Serializable read needs no quorum, and may be stale.
// A SortTarget without a SortOrder sorts in ascending order.
func (c *Client) Range(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	if lacksOrder(r) {
		r = proto.CloneOf(r)
		r.SortOrder = pb.RangeRequest_ASCEND
	}
	return do(ctx, c, kindRange, r, new(pb.RangeResponse))
}

// Without an order, the server applies the Limit before it sorts.
func lacksOrder(r *pb.RangeRequest) bool {
	return r.GetSortTarget() != pb.RangeRequest_KEY && r.GetSortOrder() == pb.RangeRequest_NONE
}

func rangesWithoutOrder(r *pb.TxnRequest) (found []*pb.RangeRequest) {
	for _, op := range slices.Concat(r.GetSuccess(), r.GetFailure()) {
		if lacksOrder(op.GetRequestRange()) {
			found = append(found, op.GetRequestRange())
		}
		found = append(found, rangesWithoutOrder(op.GetRequestTxn())...)
	}
	return found
}

// DeleteRange deletes a key or a range of keys.
func (c *Client) DeleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	return do(ctx, c, kindDeleteRange, r, new(pb.DeleteRangeResponse))
}

// Txn runs a transaction. One without puts and deletes is a read.
// It returns ErrCompare and sends nothing, unless each compare has the TargetUnion of its Target.
func (c *Client) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	if err := checkCompares(r); err != nil {
		return nil, err
	}
	if len(rangesWithoutOrder(r)) > 0 {
		r = proto.CloneOf(r)
		for _, read := range rangesWithoutOrder(r) {
			read.SortOrder = pb.RangeRequest_ASCEND
		}
	}
	if !writes(r) {
		return do(ctx, c, kindReadOnlyTxn, r, new(pb.TxnResponse))
	}
	return do(ctx, c, kindTxn, r, new(pb.TxnResponse))
}

// The server takes a missing Target for VERSION, and a missing operand for 0 or an empty value.
func checkCompares(r *pb.TxnRequest) error {
	for _, compare := range r.GetCompare() {
		if !hasOperand(compare) {
			return fmt.Errorf("%w (%v with %T, for the key %q)",
				ErrCompare, compare.GetTarget(), compare.GetTargetUnion(), compare.GetKey())
		}
	}
	for _, op := range slices.Concat(r.GetSuccess(), r.GetFailure()) {
		if err := checkCompares(op.GetRequestTxn()); err != nil {
			return err
		}
	}
	return nil
}

func hasOperand(compare *pb.Compare) bool {
	switch compare.GetTargetUnion().(type) {
	case *pb.Compare_Version:
		return compare.Target == pb.Compare_VERSION
	case *pb.Compare_CreateRevision:
		return compare.Target == pb.Compare_CREATE
	case *pb.Compare_ModRevision:
		return compare.Target == pb.Compare_MOD
	case *pb.Compare_Value:
		return compare.Target == pb.Compare_VALUE
	case *pb.Compare_Lease:
		return compare.Target == pb.Compare_LEASE
	}
	return false
}

func writes(r *pb.TxnRequest) bool {
	return slices.ContainsFunc(slices.Concat(r.GetSuccess(), r.GetFailure()), func(op *pb.RequestOp) bool {
		return op.GetRequestPut() != nil || op.GetRequestDeleteRange() != nil || writes(op.GetRequestTxn())
	})
}

// Compact discards the history before a revision.
func (c *Client) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	return do(ctx, c, kindCompact, r, new(pb.CompactionResponse))
}

// PutBatch sets many keys, each at its own revision. Check Refused in the response.
func (c *Client) PutBatch(ctx context.Context, r *kvnodepb.PutBatch) (*kvnodepb.BatchResponse, error) {
	return do(ctx, c, kindPutBatch, r, new(kvnodepb.BatchResponse))
}

// Publish applies many puts and deletes at one revision, or none of them.
// It returns ErrConflict if a compared key has changed since the request's Revision.
func (c *Client) Publish(ctx context.Context, r *kvnodepb.PublishRequest) (*kvnodepb.BatchResponse, error) {
	return do(ctx, c, kindPublish, r, new(kvnodepb.BatchResponse))
}

// LeaseGrant creates a lease. Its TTL is in seconds. Use Lease for one that renews itself.
func (c *Client) LeaseGrant(ctx context.Context, r *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	return do(ctx, c, kindLeaseGrant, r, new(pb.LeaseGrantResponse))
}

// LeaseRevoke ends a lease and deletes its keys.
func (c *Client) LeaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest) (*pb.LeaseRevokeResponse, error) {
	return do(ctx, c, kindLeaseRevoke, r, new(pb.LeaseRevokeResponse))
}

// LeaseKeepAlive renews a lease once. A TTL of 0 in the response means that it is gone.
func (c *Client) LeaseKeepAlive(ctx context.Context, r *pb.LeaseKeepAliveRequest) (*pb.LeaseKeepAliveResponse, error) {
	return do(ctx, c, kindLeaseKeepAlive, r, new(pb.LeaseKeepAliveResponse))
}

// Prefix returns the request that reads every key with the prefix. An empty prefix selects all keys.
func Prefix(prefix string) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(cmp.Or(prefix, "\x00")), RangeEnd: PrefixEnd([]byte(prefix))}
}

// PrefixEnd returns the RangeEnd that selects every key with the prefix.
func PrefixEnd(prefix []byte) []byte {
	for i := len(prefix) - 1; i >= 0; i-- {
		if prefix[i] < 0xff {
			return append(prefix[:i:i], prefix[i]+1)
		}
	}
	return []byte{0}
}
