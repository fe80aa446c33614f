package kvnode

import (
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// Code is an error from the table "Codes" in docs/reference/protocol.md. Test for one with errors.Is.
type Code uint32

// The codes that a caller or this package acts on.
const (
	ErrEmptyKey         Code = 1
	ErrKeyNotFound      Code = 2
	ErrValueProvided    Code = 3
	ErrLeaseProvided    Code = 4
	ErrTooManyOps       Code = 5
	ErrDuplicateKey     Code = 6
	ErrInvalidSort      Code = 7
	ErrCompacted        Code = 8
	ErrFutureRev        Code = 9
	ErrNoSpace          Code = 10
	ErrLeaseNotFound    Code = 11
	ErrLeaseExist       Code = 12
	ErrLeaseTTLTooLarge Code = 13
	ErrRequestTooLarge  Code = 14
	ErrTooManyRequests  Code = 15
	ErrTimeout          Code = 16
	ErrNoLeader         Code = 17
	ErrStopped          Code = 18
	ErrCorrupt          Code = 19
	ErrOutcomeUnknown   Code = 24
	ErrApplied          Code = 26
	ErrAuthOldRevision  Code = 27
	ErrPermissionDenied Code = 28
	ErrUnavailable      Code = 31
	ErrUnhealthy        Code = 39
	ErrNotLeader        Code = 41
	ErrLeaderChanged    Code = 42
	ErrTransferTimeout  Code = 44
	ErrNotForLearner    Code = 45
	ErrQuarantined      Code = 46
	ErrUserEmpty        Code = 50
	ErrAuthFailed       Code = 55
	ErrInvalidAuthToken Code = 60
	ErrTooMuchWork      Code = 66
	ErrConflict         Code = 67
	ErrRateLimited      Code = 72
)

// ErrClosed is returned by calls on a closed Client, and ends a Lease that was closed.
var ErrClosed = errors.New("kvnode: the client or the lease is closed")

// ErrCompare refuses a transaction that would compare something other than its caller meant.
var ErrCompare = errors.New("kvnode: a compare needs a Target and the TargetUnion for it")

// ErrLeaseExpired ends a Lease for which no renewal was confirmed within its TTL.
var ErrLeaseExpired = errors.New("kvnode: the lease was not renewed in time, and may have expired")

// ErrStoreReplaced ends a watch when the endpoints serve another cluster, or an older state.
var ErrStoreReplaced = errors.New("kvnode: the store was replaced or restored")

// AppliedError reports a write that was executed once, but whose response is lost. Don't repeat
// the write. The error matches ErrApplied.
type AppliedError struct {
	Revision  int64 // from the header of the lost response
	Succeeded bool  // for a transaction: whether its conditions held
}

func (e *AppliedError) Error() string { return fmt.Sprintf("%v (revision %d)", ErrApplied, e.Revision) }
func (e *AppliedError) Unwrap() error { return ErrApplied }

// applied returns the error for the code ErrApplied. The body is what is left of the response.
func applied(body []byte) error {
	var left pb.TxnResponse
	proto.Unmarshal(body, &left) // The write was executed, even if the body is unreadable.
	return &AppliedError{Revision: left.Header.GetRevision(), Succeeded: left.Succeeded}
}

var codes = map[Code]struct {
	text      string
	retry     bool // another connection may succeed
	ambiguous bool // a write may have been executed
}{
	ErrEmptyKey:         {text: "the key is empty"},
	ErrKeyNotFound:      {text: "the key does not exist"},
	ErrValueProvided:    {text: "a put with IgnoreValue must have no value"},
	ErrLeaseProvided:    {text: "a put with IgnoreLease must have no lease"},
	ErrTooManyOps:       {text: "the transaction has too many operations"},
	ErrDuplicateKey:     {text: "the request writes a key twice"},
	ErrInvalidSort:      {text: "the sort option is invalid"},
	ErrCompacted:        {text: "the revision has been compacted"},
	ErrFutureRev:        {text: "the revision is in the future"},
	ErrNoSpace:          {text: "the database is full"},
	ErrLeaseNotFound:    {text: "the lease does not exist"},
	ErrLeaseExist:       {text: "the lease already exists"},
	ErrLeaseTTLTooLarge: {text: "the lease's TTL is too large"},
	ErrRequestTooLarge:  {text: "the request is too large"},
	ErrTooManyRequests:  {text: "the member is overloaded"},
	ErrTimeout:          {text: "the request timed out", retry: true, ambiguous: true},
	ErrNoLeader:         {text: "the member has no leader", retry: true},
	ErrStopped:          {text: "the member is stopping", retry: true, ambiguous: true},
	ErrCorrupt:          {text: "the cluster is corrupt"},
	ErrOutcomeUnknown:   {text: "the write may or may not have been executed"},
	ErrApplied:          {text: "the write was executed, but its response is lost"},
	ErrAuthOldRevision:  {text: "the permissions have changed", retry: true},
	ErrPermissionDenied: {text: "permission denied"},
	ErrUnavailable:      {text: "the member is unavailable", retry: true, ambiguous: true},
	ErrUnhealthy:        {text: "the cluster is unhealthy", retry: true},
	ErrNotLeader:        {text: "the member is not the leader", retry: true},
	ErrLeaderChanged:    {text: "the leader has changed", retry: true, ambiguous: true},
	ErrTransferTimeout:  {text: "the change of leader timed out", retry: true, ambiguous: true},
	ErrNotForLearner:    {text: "the member is a learner", retry: true},
	ErrQuarantined:      {text: "the member is quarantined", retry: true},
	ErrUserEmpty:        {text: "the cluster requires a user and a password"},
	ErrAuthFailed:       {text: "the user or the password is wrong"},
	ErrInvalidAuthToken: {text: "the login has expired", retry: true},
	ErrTooMuchWork:      {text: "the request reads or writes too much data: split it"},
	ErrConflict:         {text: "the compared keys have changed: compare again"},
	ErrRateLimited:      {text: "an operator has limited this client's rate", retry: true},
}

func (c Code) Error() string {
	if known, ok := codes[c]; ok {
		return "kvnode: " + known.text
	}
	return fmt.Sprintf("kvnode: refused with code %d, see Codes in docs/reference/protocol.md", uint32(c))
}

// explained returns the code as an error, with the gateway's explanation if it gave one.
func (c Code) explained(text []byte) error {
	if len(text) == 0 {
		return c
	}
	return fmt.Errorf("%w (%s)", c, text)
}

// codeOf returns the code in err, or 0.
func codeOf(err error) Code {
	code, _ := errors.AsType[Code](err)
	return code
}

// connectionLost turns the reason for a lost connection into an error that leads to a retry.
func connectionLost(reason error) error {
	return fmt.Errorf("%w (%v)", ErrUnavailable, reason)
}
