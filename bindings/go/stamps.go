package kvnode

import (
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// etcd's messages don't declare this field of kvnode, so it is among their unknown fields.
const stampField = 1000

// A Stamp says when a revision was written, by whom, and why.
type Stamp struct {
	Time    time.Time // by the leader's clock
	Author  string
	Kind    AuthorKind
	Message string
}

// AuthorKind says what a stamp's Author is. See "Stamps" in docs/reference/protocol.md.
type AuthorKind int

// The kinds of authors.
const (
	AuthorUnknown AuthorKind = iota
	AuthorUser
	AuthorCertificate
	AuthorAddress // not verified
	AuthorExpiry  // a lease expired
)

// WithStamps returns a copy of the request that asks for stamps.
func WithStamps[R interface {
	*pb.RangeRequest | *pb.WatchCreateRequest
	proto.Message
}](request R) R {
	request = proto.CloneOf(request)
	fields := protowire.AppendTag(request.ProtoReflect().GetUnknown(), stampField, protowire.VarintType)
	request.ProtoReflect().SetUnknown(protowire.AppendVarint(fields, 1))
	return request
}

// Stamps holds the stamps of one response, by the ModRevision of its keys.
// Data that was migrated from etcd has none.
type Stamps map[int64]Stamp

// RangeStamps returns the stamps of a response to a request WithStamps.
func RangeStamps(r *pb.RangeResponse) Stamps {
	stamps := Stamps{}
	for _, kv := range r.GetKvs() {
		stamps.add(kv)
	}
	return stamps
}

// WatchStamps does the same for the Kv and the PrevKv of events.
func WatchStamps(r *pb.WatchResponse) Stamps {
	stamps := Stamps{}
	for _, event := range r.GetEvents() {
		stamps.add(event.Kv)
		stamps.add(event.PrevKv)
	}
	return stamps
}

func (s Stamps) add(kv *mvccpb.KeyValue) {
	stamp, size := protowire.ConsumeBytes(fieldValue(kv.ProtoReflect().GetUnknown(), stampField))
	if size < 0 {
		return
	}
	ms, _ := protowire.ConsumeVarint(fieldValue(stamp, 1))
	author, _ := protowire.ConsumeString(fieldValue(stamp, 2))
	kind, _ := protowire.ConsumeVarint(fieldValue(stamp, 3))
	message, _ := protowire.ConsumeString(fieldValue(stamp, 4))
	s[kv.ModRevision] = Stamp{time.UnixMilli(int64(ms)), author, AuthorKind(kind), message}
}

// fieldValue returns the encoded value of a message's field, or nil if it is missing.
func fieldValue(message []byte, wanted protowire.Number) []byte {
	for {
		number, _, size := protowire.ConsumeField(message)
		if size < 0 {
			return nil
		}
		if number == wanted {
			_, _, tagSize := protowire.ConsumeTag(message)
			return message[tagSize:size]
		}
		message = message[size:]
	}
}
