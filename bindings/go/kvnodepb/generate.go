// Package kvnodepb holds kvnode's own protobuf messages. They refer to etcd's Go package for
// etcd's messages, because a program can't link two definitions of the same message.
package kvnodepb

//go:generate sh -c "protoc -I ../../.. --plugin=protoc-gen-go=`go tool -n protoc-gen-go` --go_out=.. --go_opt=module=kvnode,Mkvnode/proto/kvnodepb.proto=kvnode/kvnodepb,Mkvnode/proto/rpc.proto=go.etcd.io/etcd/api/v3/etcdserverpb,Mkvnode/proto/kv.proto=go.etcd.io/etcd/api/v3/mvccpb,Mkvnode/proto/auth.proto=go.etcd.io/etcd/api/v3/authpb kvnode/proto/kvnodepb.proto"
