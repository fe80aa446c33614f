// Command schema prints a serialized google.protobuf.FileDescriptorSet of etcd's schema and the
// standard gRPC services expected on its port. Tests compare kvnode's .proto files with it.
package main

import (
	"log"
	"os"

	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/health/grpc_health_v1"
	reflection "google.golang.org/grpc/reflection/grpc_reflection_v1"
	alpha "google.golang.org/grpc/reflection/grpc_reflection_v1alpha"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
)

func main() {
	messages := []proto.Message{
		&authpb.User{}, &mvccpb.KeyValue{}, &etcdserverpb.RangeRequest{}, &v3lockpb.LockRequest{},
		&v3electionpb.CampaignRequest{}, &grpc_health_v1.HealthCheckRequest{},
		&reflection.ServerReflectionRequest{}, &alpha.ServerReflectionRequest{},
	}
	set := &descriptorpb.FileDescriptorSet{}
	for _, message := range messages {
		var file protoreflect.FileDescriptor = message.ProtoReflect().Descriptor().ParentFile()
		descriptor := protodesc.ToFileDescriptorProto(file)
		// Drop the options, which refer to third-party schemas (HTTP paths, field versions).
		descriptor.Options = nil
		set.File = append(set.File, descriptor)
	}
	data, err := proto.Marshal(set)
	if err != nil {
		log.Fatal(err)
	}
	if _, err := os.Stdout.Write(data); err != nil {
		log.Fatal(err)
	}
}
