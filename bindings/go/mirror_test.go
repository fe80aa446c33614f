package kvnode_test

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvnode"
	"kvnode/kvnodepb"
)

// publish takes keys and their values in turn.
func publish(t *testing.T, client *kvnode.Client, pairs []string, deletes ...string) int64 {
	request := new(kvnodepb.PublishRequest)
	for pair := range slices.Chunk(pairs, 2) {
		request.Puts = append(request.Puts, &pb.PutRequest{Key: []byte(pair[0]), Value: []byte(pair[1])})
	}
	for _, key := range deletes {
		request.Deletes = append(request.Deletes, []byte(key))
	}
	return must(client.Publish(t.Context(), request)).LastRevision
}

func TestASlowReaderGetsTheNewestStates(t *testing.T) {
	client, ctx, _ := connect(t, node)
	publish(t, client, []string{"slow/b", "1", "slow/a", ""})
	mirror := must(client.Mirror(ctx, "slow/"))
	next, stop := iter.Pull(mirror.Changes(ctx))
	defer stop()
	want := func(wanted ...kvnode.Change) {
		t.Helper()
		if got, goesOn := next(); !slices.Equal(got, wanted) || goesOn != (wanted != nil) {
			t.Fatalf("got %v, want %v", got, wanted)
		}
	}
	want(kvnode.Change{Key: "slow/a"}, kvnode.Change{Key: "slow/b", Value: "1"})
	publish(t, client, []string{"slow/a", "2", "slow/b", "2", "slow/brief", "2"})
	must(0, mirror.WaitForRevision(ctx, publish(t, client, []string{"slow/a", "3"}, "slow/b", "slow/brief")))
	want(kvnode.Change{Key: "slow/a", Value: "3"}, kvnode.Change{Key: "slow/b", Deleted: true})
	mirror.Close()
	want()
}

func TestNoReaderSeesHalfARevision(t *testing.T) {
	client, ctx, _ := connect(t, node)
	mirror := must(client.Mirror(ctx, "whole/"))
	go func() {
		defer mirror.Close()
		for round := range 50 {
			var pairs []string
			for key := range 100 {
				pairs = append(pairs, fmt.Sprint("whole/", key), fmt.Sprint(round))
			}
			must(0, mirror.WaitForRevision(ctx, publish(t, client, pairs)))
		}
	}()
	for !mirror.Stale() {
		values, _ := mirror.Snapshot()
		for _, value := range values {
			if len(values) != 100 || value != values["whole/0"] {
				t.Error(values)
			}
		}
	}
	if value, _ := mirror.Get("whole/99"); value != "49" {
		t.Fatal(value)
	}
}

func TestAWaitEndsWithItsContextOrTheClient(t *testing.T) {
	client, ctx, _ := connect(t, node)
	mirror := must(client.Mirror(ctx, "wait/"))
	revision := publish(t, client, []string{"elsewhere", ""})
	wantError(t, mirror.WaitForRevision(ctx, revision), nil)
	brief, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
	defer cancel()
	wantError(t, mirror.WaitForRevision(brief, revision+1), context.DeadlineExceeded)
	if mirror.WaitForRevision(ctx, -1) == nil || mirror.Stale() {
		t.Fatal("a negative revision was accepted, or the mirror is stale")
	}
	time.AfterFunc(20*time.Millisecond, client.Close)
	wantError(t, mirror.WaitForRevision(ctx, revision+1), kvnode.ErrClosed)
	wantError(t, mirror.WaitForRevision(ctx, revision), nil)
	if !mirror.Stale() {
		t.Fatal("the mirror of a closed client is not stale")
	}
}
