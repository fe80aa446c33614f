package main

import (
	"context"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/reflection/grpc_reflection_v1"
)

func init() {
	add("cluster/members", func(t *T) {
		members := must(t.MemberList(t)).Members
		t.equal("members", len(members), len(t.members))
		t.true("a name and a client's address", members[0].Name != "" && len(members[0].ClientURLs) > 0)
		t.true("no learner", !members[0].IsLearner)
		must(t.MemberList(t, clientv3.WithSerializable()))
	})
	add("cluster/sync", func(t *T) {
		client := t.dial()
		defer client.Close()
		t.ok(client.Sync(t))
		for _, endpoint := range t.Endpoints() {
			t.true(endpoint, strings.Contains(strings.Join(client.Endpoints(), ","), endpoint))
		}
		must(client.Put(t, t.key("a"), ""))
	})
	add("maintenance/status", func(t *T) {
		put := must(t.Put(t, t.key("a"), ""))
		t.settle()
		status := must(t.Status(t, t.Endpoints()[0]))
		t.equal("revision", status.Header.Revision, put.Header.Revision)
		t.true("leader", t.isMember(status.Leader))
		t.true("version "+status.Version, strings.HasPrefix(status.Version, "3."))
		t.true("sizes", status.DbSize > 0 && status.DbSizeInUse > 0 && status.DbSizeInUse <= status.DbSize)
		t.true("raft", status.RaftIndex > 0 && status.RaftTerm > 0 && status.RaftAppliedIndex > 0)
		t.equal("learner, errors", []any{status.IsLearner, len(status.Errors)}, []any{false, 0})
	})
	add("maintenance/alarms", func(t *T) {
		t.equal("none", len(must(t.AlarmList(t)).Alarms), 0)
		t.equal("none to disarm", len(must(t.AlarmDisarm(t, &clientv3.AlarmMember{})).Alarms), 0)
	})
	add("maintenance/defragment", func(t *T) {
		must(t.Defragment(t, t.Endpoints()[0]))
		must(t.Put(t, t.key("a"), ""))
	})
	add("maintenance/hash", func(t *T) {
		must(t.Put(t, t.key("a"), "1"))
		t.settle()
		first := must(t.HashKV(t, t.Endpoints()[0], 0))
		again := must(t.HashKV(t, t.Endpoints()[0], first.HashRevision))
		t.equal("hash at the same revision", again.Hash, first.Hash)
		must(t.Put(t, t.key("a"), "2"))
		t.settle()
		t.true("the hash changes after a write", must(t.HashKV(t, t.Endpoints()[0], 0)).Hash != first.Hash)
	})
	add("client/required-leader", func(t *T) {
		must(t.Put(clientv3.WithRequireLeader(t), t.key("a"), ""))
	})
	add("client/deadline", func(t *T) {
		ctx, cancel := context.WithTimeout(t, time.Nanosecond)
		defer cancel()
		_, err := t.Get(ctx, t.key("a"))
		t.refused(err, context.DeadlineExceeded)
	})
	add("client/keep-alive-pings", func(t *T) {
		c := config(t.Endpoints()...)
		c.DialKeepAliveTime, c.DialKeepAliveTimeout = 10*time.Second, time.Second
		c.PermitWithoutStream = true
		client := must(clientv3.New(c))
		defer client.Close()
		must(client.Put(t, t.key("a"), ""))
	})
	add("client/health", func(t *T) {
		health := grpc_health_v1.NewHealthClient(t.ActiveConnection())
		answer := must(health.Check(t, &grpc_health_v1.HealthCheckRequest{}))
		t.equal("status", answer.Status, grpc_health_v1.HealthCheckResponse_SERVING)
		_, err := health.Check(t, &grpc_health_v1.HealthCheckRequest{Service: "unknown"})
		t.code(err, codes.NotFound)
	})
	add("client/unknown-method", func(t *T) {
		err := t.ActiveConnection().Invoke(t, "/etcdserverpb.KV/Nothing",
			&grpc_health_v1.HealthCheckRequest{}, &grpc_health_v1.HealthCheckResponse{})
		t.code(err, codes.Unimplemented)
	})
	add("client/reflection", func(t *T) {
		stream := must(grpc_reflection_v1.NewServerReflectionClient(t.ActiveConnection()).ServerReflectionInfo(t))
		stream.Send(&grpc_reflection_v1.ServerReflectionRequest{
			MessageRequest: &grpc_reflection_v1.ServerReflectionRequest_ListServices{}})
		answer, err := stream.Recv() // also reports why Send failed
		if err != nil {              // etcd does not serve reflection by default
			t.code(err, codes.Unimplemented)
			return
		}
		names := answer.GetListServicesResponse().String()
		t.true("services "+names, strings.Contains(names, "etcdserverpb.KV"))
	})
}
