// Suite exercises etcd's Go client and its companion packages.
//
//	suite [-only PATTERN] ENDPOINT,...
//
// It prints `ok NAME SECONDS` or `FAIL NAME: why` for each case, followed by the totals. Each case
// has its own key prefix, so all cases can share one server and one client.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"flag"
	"fmt"
	"os"
	"reflect"
	"regexp"
	"runtime/debug"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const caseSeconds = 30 * time.Second

// T holds the context, client and key prefix of a case.
type T struct {
	context.Context
	*clientv3.Client
	prefix  string
	members []*clientv3.Client // each has one of the endpoints
}

// failure is the panic value that fails a case.
type failure struct{ text string }

type testCase struct {
	name string
	run  func(*T)
}

var cases []testCase

// add registers a case. Each file calls it from init.
func add(name string, run func(*T)) { cases = append(cases, testCase{name, run}) }

// key returns a key under the case's prefix.
func (t *T) key(name string) string { return t.prefix + name }

// fail ends the case.
func (t *T) fail(format string, a ...any) { panic(failure{fmt.Sprintf(format, a...)}) }

// equal ends the case unless both are deeply equal.
func (t *T) equal(what string, found, expected any) {
	if !reflect.DeepEqual(found, expected) {
		t.fail("%s: %v, expected %v", what, found, expected)
	}
}

// true ends the case unless the condition holds.
func (t *T) true(what string, holds bool) {
	if !holds {
		t.fail("check failed: %s", what)
	}
}

// ok ends the case on an error.
func (t *T) ok(err error) {
	if err != nil {
		t.fail("error: %v", err)
	}
}

// refused ends the case unless err wraps the expected error or has the same text.
func (t *T) refused(err, expected error) {
	if err == nil || !(errors.Is(err, expected) || err.Error() == expected.Error()) {
		t.fail("error %v, expected %v", err, expected)
	}
}

// code ends the case unless err has this status.
func (t *T) code(err error, code codes.Code) {
	if status.Code(err) != code {
		t.fail("error %v, expected the status %v", err, code)
	}
}

// must returns the result, or ends the case on an error.
func must[A any](answer A, err error) A {
	if err != nil {
		panic(failure{fmt.Sprintf("error: %v", err)})
	}
	return answer
}

// until polls until the condition holds or the case times out.
func (t *T) until(what string, holds func() bool) {
	for !holds() {
		select {
		case <-t.Done():
			t.fail("timed out: %s", what)
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// take receives one value from a channel.
func take[A any](t *T, what string, channel <-chan A) A {
	select {
	case value, open := <-channel:
		if !open {
			t.fail("%s: closed", what)
		}
		return value
	case <-t.Done():
		t.fail("%s: timed out", what)
	}
	panic("unreachable")
}

// dial creates another client.
func (t *T) dial() *clientv3.Client {
	return must(clientv3.New(config(t.Endpoints()...)))
}

// settle waits until every member has applied all acknowledged writes. A serializable read, a
// status or a new watch on another member could miss them otherwise.
func (t *T) settle() {
	for _, member := range t.members {
		must(member.Get(t, t.prefix))
	}
}

// isMember returns whether the cluster has a member with this id.
func (t *T) isMember(id uint64) bool {
	for _, member := range must(t.MemberList(t)).Members {
		if member.ID == id {
			return true
		}
	}
	return false
}

func config(endpoints ...string) clientv3.Config {
	quiet := zap.NewProductionConfig()
	quiet.Level.SetLevel(zap.FatalLevel)
	return clientv3.Config{
		Endpoints: endpoints, DialTimeout: 5 * time.Second, LogConfig: &quiet,
		TLS: certificates(),
	}
}

// certificates loads the TLS files named by ETCDCTL_* variables. It returns nil if they are unset.
func certificates() *tls.Config {
	authority := os.Getenv("ETCDCTL_CACERT")
	if authority == "" {
		return nil
	}
	own := must(tls.LoadX509KeyPair(os.Getenv("ETCDCTL_CERT"), os.Getenv("ETCDCTL_KEY")))
	trusted := x509.NewCertPool()
	trusted.AppendCertsFromPEM(must(os.ReadFile(authority)))
	return &tls.Config{Certificates: []tls.Certificate{own}, RootCAs: trusted}
}

func (c testCase) try(client *clientv3.Client, members []*clientv3.Client) (why string) {
	ctx, cancel := context.WithTimeout(context.Background(), caseSeconds)
	defer cancel()
	defer func() {
		if caught := recover(); caught != nil {
			if failed, is := caught.(failure); is {
				why = failed.text
			} else {
				why = fmt.Sprintf("panic: %v\n%s", caught, debug.Stack())
			}
		}
	}()
	// Delete keys left by an earlier run on the same server.
	must(client.Delete(ctx, "/"+c.name+"/", clientv3.WithPrefix()))
	t := &T{ctx, client, "/" + c.name + "/", members}
	t.settle()
	c.run(t)
	return ""
}

func main() {
	only := flag.String("only", "", "run only the cases that match this pattern")
	flag.Parse()
	pattern := regexp.MustCompile(*only)
	endpoints := strings.Split(flag.Arg(0), ",")
	client, err := clientv3.New(config(endpoints...))
	if err != nil {
		fmt.Println("FAIL connect:", err)
		os.Exit(2)
	}
	var members []*clientv3.Client
	for _, endpoint := range endpoints {
		members = append(members, must(clientv3.New(config(endpoint))))
	}
	count, failed := 0, 0
	for _, c := range cases {
		if !pattern.MatchString(c.name) {
			continue
		}
		begun := time.Now()
		why := c.try(client, members)
		count++
		if why != "" {
			failed++
			fmt.Printf("FAIL %s: %s\n", c.name, strings.ReplaceAll(why, "\n", "\n\t"))
		} else {
			fmt.Printf("ok %s %.3f\n", c.name, time.Since(begun).Seconds())
		}
	}
	client.Close()
	fmt.Printf("cases %d failed %d\n", count, failed)
	if failed > 0 {
		os.Exit(1)
	}
}
