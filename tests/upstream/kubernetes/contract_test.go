package kubernetes

// One test for each Run function of k8s.io/apiserver/pkg/storage/testing, under the same name.
//
// Left out are the benchmarks, and RunTestOptionalWatchBookmarksWithCorrectResourceVersion, which
// tests the API server's watch cache and not the store. No function needs a private hook.

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apiserver/pkg/features"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	support "k8s.io/apiserver/pkg/storage/feature"
	contract "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/storage/testing/correctness"
	"k8s.io/apiserver/pkg/util/feature"
	"k8s.io/component-base/featuregate"
	gatetesting "k8s.io/component-base/featuregate/testing"
)

const frequentProgress = "--watch-progress-notify-interval=1s"

func setGate(t *testing.T, gate featuregate.Feature, on bool) {
	gatetesting.SetFeatureGateDuringTest(t, feature.DefaultFeatureGate, gate, on)
}

// withAndWithoutStreams runs a test twice: with lists by RangeStream, and with lists by Range.
func withAndWithoutStreams(t *testing.T, test func(*testing.T, *fixture)) {
	for _, on := range []bool{true, false} {
		t.Run(fmt.Sprint("RangeStream=", on), func(t *testing.T) {
			setGate(t, features.EtcdRangeStream, on)
			test(t, newFixture(t))
		})
	}
}

func TestCreateWithTTL(t *testing.T) {
	contract.RunTestCreateWithTTL(t.Context(), t, newFixture(t))
}

func TestCreateWithKeyExist(t *testing.T) {
	contract.RunTestCreateWithKeyExist(t.Context(), t, newFixture(t))
}

func TestUnconditionalDelete(t *testing.T) {
	contract.RunTestUnconditionalDelete(t.Context(), t, newFixture(t))
}

func TestConditionalDelete(t *testing.T) {
	contract.RunTestConditionalDelete(t.Context(), t, newFixture(t))
}

func TestDeleteWithSuggestion(t *testing.T) {
	contract.RunTestDeleteWithSuggestion(t.Context(), t, newFixture(t))
}

func TestDeleteWithSuggestionAndConflict(t *testing.T) {
	contract.RunTestDeleteWithSuggestionAndConflict(t.Context(), t, newFixture(t))
}

func TestDeleteWithConflict(t *testing.T) {
	contract.RunTestDeleteWithConflict(t.Context(), t, newFixture(t))
}

func TestDeleteWithSuggestionOfDeletedObject(t *testing.T) {
	contract.RunTestDeleteWithSuggestionOfDeletedObject(t.Context(), t, newFixture(t))
}

func TestValidateDeletionWithSuggestion(t *testing.T) {
	contract.RunTestValidateDeletionWithSuggestion(t.Context(), t, newFixture(t))
}

func TestValidateDeletionWithOnlySuggestionValid(t *testing.T) {
	contract.RunTestValidateDeletionWithOnlySuggestionValid(t.Context(), t, newFixture(t))
}

func TestPreconditionalDeleteWithSuggestion(t *testing.T) {
	contract.RunTestPreconditionalDeleteWithSuggestion(t.Context(), t, newFixture(t))
}

func TestPreconditionalDeleteWithOnlySuggestionPass(t *testing.T) {
	contract.RunTestPreconditionalDeleteWithOnlySuggestionPass(t.Context(), t, newFixture(t))
}

func TestGetListRecursivePrefix(t *testing.T) {
	contract.RunTestGetListRecursivePrefix(t.Context(), t, newFixture(t))
}

func TestListResourceVersionMatch(t *testing.T) {
	contract.RunTestListResourceVersionMatch(t.Context(), t, newFixture(t))
}

func TestGuaranteedUpdateWithTTL(t *testing.T) {
	contract.RunTestGuaranteedUpdateWithTTL(t.Context(), t, newFixture(t))
}

func TestGuaranteedUpdateChecksStoredData(t *testing.T) {
	contract.RunTestGuaranteedUpdateChecksStoredData(t.Context(), t, newFixture(t))
}

func TestGuaranteedUpdateWithConflict(t *testing.T) {
	contract.RunTestGuaranteedUpdateWithConflict(t.Context(), t, newFixture(t))
}

func TestGuaranteedUpdateWithSuggestionAndConflict(t *testing.T) {
	contract.RunTestGuaranteedUpdateWithSuggestionAndConflict(t.Context(), t, newFixture(t))
}

func TestTransformationFailure(t *testing.T) {
	contract.RunTestTransformationFailure(t.Context(), t, newFixture(t))
}

func TestListPaging(t *testing.T) {
	contract.RunTestListPaging(t.Context(), t, newFixture(t))
}

func TestNamespaceScopedList(t *testing.T) {
	contract.RunTestNamespaceScopedList(t.Context(), t, newFixture(t))
}

func TestKeySchema(t *testing.T) {
	contract.RunTestKeySchema(t.Context(), t, newFixture(t))
}

func TestWatch(t *testing.T) {
	contract.RunTestWatch(t.Context(), t, newFixture(t))
}

func TestDeleteTriggerWatch(t *testing.T) {
	contract.RunTestDeleteTriggerWatch(t.Context(), t, newFixture(t))
}

func TestWatchFromNonZero(t *testing.T) {
	contract.RunTestWatchFromNonZero(t.Context(), t, newFixture(t))
}

func TestDelayedWatchDelivery(t *testing.T) {
	contract.RunTestDelayedWatchDelivery(t.Context(), t, newFixture(t))
}

func TestWatchError(t *testing.T) {
	contract.RunTestWatchError(t.Context(), t, newFixture(t))
}

func TestWatchContextCancel(t *testing.T) {
	contract.RunTestWatchContextCancel(t.Context(), t, newFixture(t))
}

func TestWatcherTimeout(t *testing.T) {
	contract.RunTestWatcherTimeout(t.Context(), t, newFixture(t))
}

func TestWatchInitializationSignal(t *testing.T) {
	contract.RunTestWatchInitializationSignal(t.Context(), t, newFixture(t))
}

func TestClusterScopedWatch(t *testing.T) {
	contract.RunTestClusterScopedWatch(t.Context(), t, newFixture(t))
}

func TestNamespaceScopedWatch(t *testing.T) {
	contract.RunTestNamespaceScopedWatch(t.Context(), t, newFixture(t))
}

func TestSendInitialEventsBackwardCompatibility(t *testing.T) {
	contract.RunSendInitialEventsBackwardCompatibility(t.Context(), t, newFixture(t))
}

func TestWatchErrorIsBlockingFurtherEvents(t *testing.T) {
	contract.RunWatchErrorIsBlockingFurtherEvents(t.Context(), t, newFixture(t))
}

func TestCreate(t *testing.T) {
	f := newFixture(t)
	contract.RunTestCreate(t.Context(), t, f, f.checkStored)
}

func TestGet(t *testing.T) {
	f := newFixture(t)
	contract.RunTestGet(t.Context(), t, f, f.advance)
}

func TestGuaranteedUpdate(t *testing.T) {
	f := newFixture(t)
	contract.RunTestGuaranteedUpdate(t.Context(), t, f, f.checkStored)
}

func TestListContinuation(t *testing.T) {
	f := newFixture(t)
	contract.RunTestListContinuation(t.Context(), t, f, f.checkDecoded)
}

func TestListPaginationRareObject(t *testing.T) {
	f := newFixture(t)
	contract.RunTestListPaginationRareObject(t.Context(), t, f, f.checkDecoded)
}

func TestListContinuationWithFilter(t *testing.T) {
	f := newFixture(t)
	contract.RunTestListContinuationWithFilter(t.Context(), t, f, f.checkDecoded)
}

func TestListInconsistentContinuation(t *testing.T) {
	f := newFixture(t)
	contract.RunTestListInconsistentContinuation(t.Context(), t, f, f.compact)
}

func TestCompactRevision(t *testing.T) {
	f := newFixture(t)
	contract.RunTestCompactRevision(t.Context(), t, f, f.advance, f.compact)
}

func TestOptimisticConcurrency(t *testing.T) {
	f := newFixture(t)
	contract.RunTestOptimisticConcurrency(t.Context(), t, f, false, f.requests)
}

func TestDeleteOnce(t *testing.T) {
	f := newFixture(t)
	contract.RunTestDeleteOnce(t.Context(), t, f.Interface, "", f.codec)
}

func TestUpdateOnce(t *testing.T) {
	f := newFixture(t)
	contract.RunTestUpdateOnce(t.Context(), t, f.Interface, "", f.codec)
}

func TestWatchFromZero(t *testing.T) {
	f := newFixture(t)
	contract.RunTestWatchFromZero(t.Context(), t, f, f.compact)
}

func TestWatchMultiKeyTransaction(t *testing.T) {
	f := newFixture(t)
	contract.RunTestWatchMultiKeyTransaction(t.Context(), t, f, f.otherClient)
}

func TestWatchResync(t *testing.T) {
	f := newFixture(t)
	contract.RunTestWatchResync(t.Context(), t, f, false, false, f.compact, nil, nil)
}

func TestGetListNonRecursive(t *testing.T) {
	f := newFixture(t)
	contract.RunTestGetListNonRecursive(t.Context(), t, f.advance, f)
}

func TestStats(t *testing.T) {
	f := newFixture(t)
	require.NoError(t, f.EnableResourceSizeEstimation(f.storedKeys))
	contract.RunTestStats(t.Context(), t, f, f.codec, f.prefixer, true)
}

func TestList(t *testing.T) {
	withAndWithoutStreams(t, func(t *testing.T, f *fixture) {
		contract.RunTestList(t.Context(), t, f, f.compact, false, f.requests)
		// The store would silently fall back to Range if the server lacked RangeStream.
		streamed := f.reads.GetStreamReadsAndReset() > 0 && support.DefaultFeatureSupportChecker.Supports(storage.RangeStream)
		require.Equal(t, feature.DefaultFeatureGate.Enabled(features.EtcdRangeStream), streamed)
	})
}

func TestConsistentList(t *testing.T) {
	withAndWithoutStreams(t, func(t *testing.T, f *fixture) {
		contract.RunTestConsistentList(t.Context(), t, f, f.advance, false, true, false)
	})
}

func TestWatchSemantics(t *testing.T) {
	withAndWithoutStreams(t, func(t *testing.T, f *fixture) {
		contract.RunWatchSemantics(t.Context(), t, f)
	})
}

func TestWatchSemanticInitialEventsExtended(t *testing.T) {
	withAndWithoutStreams(t, func(t *testing.T, f *fixture) {
		contract.RunWatchSemanticInitialEventsExtended(t.Context(), t, f)
	})
}

func TestWatchListMatchSingle(t *testing.T) {
	withAndWithoutStreams(t, func(t *testing.T, f *fixture) {
		contract.RunWatchListMatchSingle(t.Context(), t, f)
	})
}

func TestWatchDeleteEventObjectHaveLatestRV(t *testing.T) {
	for _, withoutPrevKV := range []bool{false, true} {
		t.Run(fmt.Sprint("WithoutPrevKV=", withoutPrevKV), func(t *testing.T) {
			f := newFixture(t)
			contract.RunTestWatchDeleteEventObjectHaveLatestRV(t.Context(), t, f, true, withoutPrevKV, f.watches)
		})
	}
}

func TestWatchWithoutPrevKVReverseError(t *testing.T) {
	f := newFixture(t)
	refusal := errors.New("not the key of a pod")
	f.reverseKey = func(string) (string, string, error) { return "", "", refusal }
	contract.RunTestWatchWithoutPrevKVReverseError(t.Context(), t, f, refusal)
}

func TestProgressNotify(t *testing.T) {
	f := newFixture(t, frequentProgress)
	contract.RunOptionalTestProgressNotify(t.Context(), t, f, f.advance)
}

func TestWatchDispatchBookmarkEvents(t *testing.T) {
	contract.RunTestWatchDispatchBookmarkEvents(t.Context(), t, newFixture(t, frequentProgress), false)
}

func TestDeleteWithConflictAndMissingExpectedTransformOrDecodeError(t *testing.T) {
	setGate(t, features.AllowUnsafeMalformedObjectDeletion, true)
	f := newFixture(t)
	contract.RunTestDeleteWithConflictAndMissingExpectedTransformOrDecodeError(t.Context(), t, f, f.makeUnreadable)
}

func TestDeleteExpectedTransformOrDecodeError(t *testing.T) {
	setGate(t, features.AllowUnsafeMalformedObjectDeletion, true)
	f := newFixture(t)
	contract.RunTestDeleteExpectedTransformOrDecodeError(t.Context(), t, f, f.makeUnreadable)
}

func TestDeleteWithSuggestionAndMissingExpectedTransformOrDecodeError(t *testing.T) {
	setGate(t, features.AllowUnsafeMalformedObjectDeletion, true)
	contract.RunTestDeleteWithSuggestionAndMissingExpectedTransformOrDecodeError(t.Context(), t, newFixture(t))
}

func TestWatchWithUnsafeDelete(t *testing.T) {
	setGate(t, features.AllowUnsafeMalformedObjectDeletion, true)
	contract.RunTestWatchWithUnsafeDelete(t.Context(), t, newFixture(t), corruptObjectError())
}

func TestGetListWithErrorAggregation(t *testing.T) {
	setGate(t, features.AllowUnsafeMalformedObjectDeletion, true)
	f := newFixture(t)
	f.Interface = etcd3.NewStoreWithUnsafeCorruptObjectDeletion(f.Interface, pods)
	contract.RunTestGetListWithErrorAggregation(t.Context(), t, f, corruptObjectError())
}

func TestGetListWithoutErrorAggregation(t *testing.T) {
	setGate(t, features.AllowUnsafeMalformedObjectDeletion, false)
	contract.RunTestGetListWithoutErrorAggregation(t.Context(), t, newFixture(t), corruptObjectError())
}

// This one is from the subpackage, which compares the store with a model.
func TestCorrectness(t *testing.T) {
	f := newFixture(t)
	keyOf := func(pod runtime.Object) (string, error) { return storage.NamespaceKeyFunc("/pods/", pod) }
	correctness.RunTestCorrectness(t.Context(), t, f, "", keyOf, f.compact)
}
