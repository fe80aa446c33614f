// Package kubernetes runs Kubernetes' storage contract on its etcd3 store, against a real server.
//
// This file builds the store from exported parts only. contract_test.go calls the contract.
// Each test starts -bin-dir/etcd on the default ports, so it needs a network namespace of its own.
package kubernetes

import (
	"context"
	"errors"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	etcdkubernetes "go.etcd.io/etcd/client/v3/kubernetes"
	"k8s.io/apimachinery/pkg/api/apitesting"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	contract "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/storage/value"
	"k8s.io/utils/clock"
)

const (
	endpoint = "http://localhost:2379"
	patience = time.Minute
	// The contract expects the store's transformer to put this before each value.
	valuePrefix = "test!"
)

var (
	binDir = flag.String("bin-dir", "", "the folder with the program etcd")
	pods   = schema.GroupResource{Resource: "pods"}
)

// A fixture is Kubernetes' etcd3 store for pods, on a new server.
type fixture struct {
	storage.Interface
	client *etcdkubernetes.Client
	// otherClient changes and checks the data beside the store. It may reach another gateway.
	otherClient *clientv3.Client
	codec       runtime.Codec
	requests    *contract.KubernetesRecorder
	reads       *contract.KVRecorder
	watches     *contract.WatchRecorder
	reverseKey  storage.ReverseKeyFunc
	prefixer    *contract.PrefixTransformer
	transformer replaceableTransformer
}

// newFixture starts a server with these additional flags. The test's end stops it.
func newFixture(t *testing.T, serverFlags ...string) *fixture {
	startServer(t, serverFlags)
	f := &fixture{
		client:      connect(t),
		otherClient: connect(t).Client,
		codec:       podCodec(t),
		reverseKey:  contract.PodReverseKeyFunc("/pods", true),
		prefixer:    contract.NewPrefixTransformer([]byte(valuePrefix), false),
	}
	f.transformer.set(f.prefixer)
	f.requests = contract.NewKubernetesRecorder(f.client.Kubernetes)
	f.reads = contract.NewKVRecorder(f.client.KV, f.requests)
	f.watches = contract.NewWatchRecorder(f.client.Watcher)
	f.client.Kubernetes, f.client.KV, f.client.Watcher = f.requests, f.reads, f.watches

	// With an interval of 0, the compactor only watches for the compactions of others.
	compactor := etcd3.NewCompactor(f.client.Client, 0, clock.RealClock{}, nil)
	t.Cleanup(compactor.Stop)
	// By default, a lease lasts a minute longer than its object, and the contract waits for 30 s.
	leases := etcd3.NewDefaultLeaseManagerConfig()
	leases.ReuseDurationSeconds = 1
	versioner := storage.APIObjectVersioner{}
	store, err := etcd3.New(
		f.client, compactor, f.codec,
		func() runtime.Object { return &example.Pod{} },
		func() runtime.Object { return &example.PodList{} },
		func(key string) (string, string, error) { return f.reverseKey(key) },
		"", "/pods/", pods, &f.transformer, leases,
		etcd3.NewDefaultDecoder(f.codec, versioner), versioner,
	)
	require.NoError(t, err)
	t.Cleanup(store.Close)
	f.Interface = store
	return f
}

func startServer(t *testing.T, flags []string) {
	flags = append(flags, "--data-dir", filepath.Join(t.TempDir(), "data"))
	server := exec.Command(filepath.Join(*binDir, "etcd"), flags...)
	server.Stderr = os.Stderr
	require.NoError(t, server.Start())
	t.Cleanup(func() {
		require.NoError(t, server.Process.Signal(syscall.SIGTERM))
		server.Wait() // etcd ends by that signal, which is an error to Wait
	})
}

// connect returns a client with a connection of its own, once the server answers.
func connect(t *testing.T) *etcdkubernetes.Client {
	client, err := etcdkubernetes.New(clientv3.Config{Endpoints: []string{endpoint}})
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	_, err = client.KV.Get(ctx, "ready")
	require.NoError(t, err)
	return client
}

func podCodec(t *testing.T) runtime.Codec {
	scheme := runtime.NewScheme()
	metav1.AddToGroupVersion(scheme, metav1.SchemeGroupVersion)
	require.NoError(t, errors.Join(example.AddToScheme(scheme), examplev1.AddToScheme(scheme)))
	return apitesting.TestCodec(serializer.NewCodecFactory(scheme), examplev1.SchemeGroupVersion)
}

// A replaceableTransformer lets the contract swap a transformer, which the store keeps private.
type replaceableTransformer struct {
	current atomic.Pointer[value.Transformer]
}

func (r *replaceableTransformer) get() value.Transformer     { return *r.current.Load() }
func (r *replaceableTransformer) set(next value.Transformer) { r.current.Store(&next) }

func (r *replaceableTransformer) TransformFromStorage(ctx context.Context, data []byte, key value.Context) ([]byte, bool, error) {
	return r.get().TransformFromStorage(ctx, data, key)
}

func (r *replaceableTransformer) TransformToStorage(ctx context.Context, data []byte, key value.Context) ([]byte, error) {
	return r.get().TransformToStorage(ctx, data, key)
}

func (f *fixture) UnderlyingStorage() storage.Interface { return f.Interface }

func (f *fixture) UpdateTransformer(modify contract.TransformerModifier) (undo func()) {
	before := f.transformer.get()
	f.transformer.set(modify(before))
	return func() { f.transformer.set(before) }
}

func (f *fixture) UpdatePrefixTransformer(modify contract.PrefixTransformerModifier) (undo func()) {
	scratch := *f.prefixer // the contract changes its fields
	return f.UpdateTransformer(func(value.Transformer) value.Transformer { return modify(&scratch) })
}

// unreadable is a transformer that can read no value.
type unreadable struct{ value.Transformer }

func (unreadable) TransformFromStorage(context.Context, []byte, value.Context) ([]byte, bool, error) {
	return nil, false, errors.New("bits flipped")
}

func (f *fixture) makeUnreadable(on bool) {
	if on {
		f.transformer.set(unreadable{f.prefixer})
	} else {
		f.transformer.set(f.prefixer)
	}
}

// corruptObjectError returns the error that the store has for an object that it can't read.
func corruptObjectError() error {
	wrapped := etcd3.WithCorruptObjErrorHandlingTransformer(unreadable{})
	_, _, err := wrapped.TransformFromStorage(context.Background(), nil, nil)
	return err
}

// checkStored requires that the key holds a pod, without the version that only responses have.
func (f *fixture) checkStored(ctx context.Context, t *testing.T, key string) {
	response, err := f.otherClient.Get(ctx, key)
	require.NoError(t, err)
	require.Len(t, response.Kvs, 1)
	pod := &example.Pod{}
	require.NoError(t, runtime.DecodeInto(f.codec, response.Kvs[0].Value[len(valuePrefix):], pod))
	require.Empty(t, pod.ResourceVersion)
}

// checkDecoded requires that a list has decoded this many objects, and so was sent no others.
func (f *fixture) checkDecoded(t *testing.T, _pageSize, objects uint64) {
	require.Equal(t, objects, f.prefixer.GetReadsAndReset())
}

// storedKeys returns the keys of all pods.
func (f *fixture) storedKeys(ctx context.Context) (keys []string, err error) {
	response, err := f.otherClient.Get(ctx, "/pods/", clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return nil, err
	}
	for _, kv := range response.Kvs {
		keys = append(keys, string(kv.Key))
	}
	return keys, nil
}

// advance creates a revision that changes no pod.
func (f *fixture) advance(ctx context.Context, t *testing.T) (revision int64) {
	response, err := f.otherClient.Put(ctx, "unrelated", "")
	require.NoError(t, err)
	return response.Header.Revision
}

// compact compacts as another API server would, and waits until the store has learned of it.
func (f *fixture) compact(ctx context.Context, t *testing.T, resourceVersion string) {
	revision, err := strconv.ParseInt(resourceVersion, 10, 64)
	require.NoError(t, err)
	// API servers take turns by the version of a key, which is 0 before the first compaction.
	// A call with a wrong version compacts nothing, and returns the right one.
	version, _, compacted, err := etcd3.Compact(ctx, f.otherClient, 0, revision)
	require.NoError(t, err)
	if compacted != revision {
		_, _, compacted, err = etcd3.Compact(ctx, f.otherClient, version, revision)
		require.NoError(t, err)
	}
	require.Equal(t, revision, compacted)
	learned := func() bool { return f.CompactRevision() == revision }
	require.Eventually(t, learned, patience, 10*time.Millisecond)
}
